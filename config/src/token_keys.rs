//! The fields of a bearer token, the same in the node file and in the cluster file.

use crate::key_spec::{KeySpec, Kind};
use crate::shape::Shape;

static RIGHT: Kind = Kind::Choice(&["read", "write", "admin", "monitor"]);

pub(crate) static GRANT: &[KeySpec] = &[
    KeySpec::new(
        "namespace",
        Kind::Text(Shape::Scope),
        "The namespace that these rights apply to. Use \"isochrone-locks\" for locks, \"isochrone-sagas\" for sagas, or \"*\" for \
         everything.",
    )
    .required()
    .example("data"),
    KeySpec::new(
        "allow",
        Kind::List { item: &RIGHT, max: 4 },
        "The rights to grant: \"read\", \"write\", \"admin\" or \"monitor\". \"admin\" on \"*\" gives access to the admin listener. \
         \"monitor\" is valid only on \"*\", and gives access to the status page and `isochrone doctor`, but not to keys.",
    )
    .required()
    .example("read, write"),
];

pub(crate) static TOKEN: &[KeySpec] = &[
    KeySpec::new("name", Kind::Text(Shape::Label), "The name of the token's holder, as shown in logs. It must be unique in the file.")
        .required()
        .unique()
        .example("importer"),
    KeySpec::new(
        "sha256",
        Kind::Text(Shape::Sha256),
        "The SHA-256 hash of the token, so that this file does not reveal it. Compute it with: printf %s \"$TOKEN\" | sha256sum",
    )
    .required()
    .secret()
    .unique()
    .example("0000000000000000000000000000000000000000000000000000000000000000"),
    KeySpec::new("rights", Kind::Tables(GRANT), "The token's access rights. An empty list allows nothing.").required(),
];
