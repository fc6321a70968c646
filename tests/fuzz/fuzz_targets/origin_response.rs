//! The libFuzzer entry point of [`isochrone_fuzz::origin_response`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::origin_response(input);
});
