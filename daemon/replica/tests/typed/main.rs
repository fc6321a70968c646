//! Tests of typed states, including random histories checked against a simple model (E1, E2, E3, E8, E12).

mod bounds;
mod claims;
mod costs;
mod eviction_model;
mod evictions;
mod fixtures;
mod hazards;
mod histories;
mod hostile;
mod invalidations;
mod lives;
mod model;
mod objects;
mod world;
