//! The libFuzzer entry point of [`isochrone_fuzz::purge_tag_regex`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::purge_tag_regex(input);
});
