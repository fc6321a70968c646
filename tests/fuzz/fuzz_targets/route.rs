//! The libFuzzer entry point of [`isochrone_fuzz::route`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::route(input);
});
