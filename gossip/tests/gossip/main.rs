//! Integration tests of the mesh.

mod calls;
mod distance;
mod refusals;
mod reload;
mod simulated;
mod support;
mod turmoil;
