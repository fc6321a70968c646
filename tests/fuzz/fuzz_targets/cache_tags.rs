//! The libFuzzer entry point of [`isochrone_fuzz::cache_tags`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::cache_tags(input);
});
