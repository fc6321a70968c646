//! The libFuzzer entry point of [`isochrone_fuzz::signed_url`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::signed_url(input);
});
