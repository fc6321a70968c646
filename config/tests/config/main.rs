//! Integration tests of the settings files.
#![allow(deprecated)] // reading sites through the released types tests their conversion too

mod cluster_file;
mod example_files;
mod many_sites;
mod node_file;
mod origins;
mod proxy_section;
mod typos;
