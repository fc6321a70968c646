//! Declares the form in which a type of the command layer travels between daemons.
//!
//! The API's types may change with the API, and messages may not. A declaration lists every field and variant, so a change to the
//! original fails to compile instead of changing the bytes.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use isochrone_ident::{Hlc, Key, Kind, Namespace, NodeId, Region, Version, WallMicros};
use isochrone_replica::Session;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

/// A type with a form on the wire.
pub(crate) trait Mirrored: Sized {
    type Wire: Serialize + DeserializeOwned + Send;

    fn into_wire(self) -> Self::Wire;

    fn from_wire(wire: Self::Wire) -> Self;
}

/// The form of `T` on the wire.
pub(crate) type Wire<T> = <T as Mirrored>::Wire;

/// Declares `$wire` as the form of `$api`. The fields of tuple variants need names.
macro_rules! mirror {
    (struct $api:ident as $wire:ident { $($field:ident: $type:ty),* $(,)? }) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(crate) struct $wire {
            $($field: Wire<$type>),*
        }

        impl Mirrored for $api {
            type Wire = $wire;

            fn into_wire(self) -> $wire {
                let Self { $($field),* } = self;
                $wire { $($field: $field.into_wire()),* }
            }

            fn from_wire(wire: $wire) -> Self {
                Self { $($field: Mirrored::from_wire(wire.$field)),* }
            }
        }
    };
    (enum $api:ident as $wire:ident {
        $($variant:ident $(($item:ident: $item_type:ty))? $({ $($field:ident: $type:ty),* })?),* $(,)?
    }) => {
        #[derive(serde::Serialize, serde::Deserialize)]
        pub(crate) enum $wire {
            $($variant $((Wire<$item_type>))? $({ $($field: Wire<$type>),* })?),*
        }

        impl Mirrored for $api {
            type Wire = $wire;

            fn into_wire(self) -> $wire {
                match self {
                    $(Self::$variant $(($item))? $({ $($field),* })? => {
                        $wire::$variant $(($item.into_wire()))? $({ $($field: $field.into_wire()),* })?
                    })*
                }
            }

            fn from_wire(wire: $wire) -> Self {
                match wire {
                    $($wire::$variant $(($item))? $({ $($field),* })? => {
                        Self::$variant $((Mirrored::from_wire($item)))? $({ $($field: Mirrored::from_wire($field)),* })?
                    })*
                }
            }
        }
    };
}
pub(crate) use mirror;

/// Declares types that travel as they are.
macro_rules! unchanged {
    ($($type:ty),*) => {
        $(impl Mirrored for $type {
            type Wire = Self;

            fn into_wire(self) -> Self {
                self
            }

            fn from_wire(wire: Self) -> Self {
                wire
            }
        })*
    };
}

unchanged!(bool, i64, u64, u128, usize, String, Arc<str>, Cow<'static, str>, Bytes, Duration);
unchanged!(Hlc, Key, Kind, Namespace, NodeId, Region, Session, Version, WallMicros);

/// A deadline travels as the milliseconds that are left, because daemons share no monotonic clock.
impl Mirrored for Instant {
    type Wire = u32;

    fn into_wire(self) -> u32 {
        u32::try_from(self.saturating_duration_since(Self::now()).as_millis()).unwrap_or(u32::MAX)
    }

    fn from_wire(left_ms: u32) -> Self {
        Self::now() + Duration::from_millis(left_ms.into())
    }
}

impl<T: Mirrored> Mirrored for Option<T> {
    type Wire = Option<T::Wire>;

    fn into_wire(self) -> Self::Wire {
        self.map(T::into_wire)
    }

    fn from_wire(wire: Self::Wire) -> Self {
        wire.map(T::from_wire)
    }
}

impl<T: Mirrored> Mirrored for Box<T> {
    type Wire = Box<T::Wire>;

    fn into_wire(self) -> Self::Wire {
        Box::new(T::into_wire(*self))
    }

    fn from_wire(wire: Self::Wire) -> Self {
        Self::new(T::from_wire(*wire))
    }
}

impl<T: Mirrored> Mirrored for Vec<T> {
    type Wire = Vec<T::Wire>;

    fn into_wire(self) -> Self::Wire {
        self.into_iter().map(T::into_wire).collect()
    }

    fn from_wire(wire: Self::Wire) -> Self {
        wire.into_iter().map(T::from_wire).collect()
    }
}

impl<T: Mirrored> Mirrored for (String, T) {
    type Wire = (String, T::Wire);

    fn into_wire(self) -> Self::Wire {
        (self.0, self.1.into_wire())
    }

    fn from_wire((name, value): Self::Wire) -> Self {
        (name, T::from_wire(value))
    }
}

impl<T: Mirrored> Mirrored for BTreeMap<String, T> {
    type Wire = Vec<(String, T::Wire)>;

    fn into_wire(self) -> Self::Wire {
        self.into_iter().map(Mirrored::into_wire).collect()
    }

    fn from_wire(wire: Self::Wire) -> Self {
        wire.into_iter().map(<(String, T)>::from_wire).collect()
    }
}
