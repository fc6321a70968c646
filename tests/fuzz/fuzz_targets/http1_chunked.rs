//! The libFuzzer entry point of [`isochrone_fuzz::http1_chunked`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::http1_chunked(input);
});
