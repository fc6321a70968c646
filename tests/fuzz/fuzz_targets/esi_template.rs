//! The libFuzzer entry point of [`isochrone_fuzz::esi_template`].
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    isochrone_fuzz::esi_template(input);
});
