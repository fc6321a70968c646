//! Real daemons against Pebble, BIND and Chromium. `tests/tests/acme/run` installs those and runs these tests.

mod cluster;
mod internet;
mod one_command;
