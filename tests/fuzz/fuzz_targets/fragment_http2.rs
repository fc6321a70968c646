//! The libFuzzer entry point of [`isochrone_fuzz::fragment_http2`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::fragment_http2(input);
});
