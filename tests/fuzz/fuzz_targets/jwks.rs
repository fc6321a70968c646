//! The libFuzzer entry point of [`isochrone_fuzz::jwks`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::jwks(input);
});
