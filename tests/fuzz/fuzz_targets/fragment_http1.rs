//! The libFuzzer entry point of [`isochrone_fuzz::fragment_http1`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::fragment_http1(input);
});
