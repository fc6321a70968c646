//! The libFuzzer entry point of [`isochrone_fuzz::http1_response`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::http1_response(input);
});
