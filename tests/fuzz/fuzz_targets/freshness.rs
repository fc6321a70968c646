//! The libFuzzer entry point of [`isochrone_fuzz::freshness`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::freshness(input);
});
