//! Former names of public items.

/// The former name of [`RoutedRequest`](crate::route::RoutedRequest).
#[deprecated(note = "renamed to `RoutedRequest`")]
pub type Errand = crate::route::RoutedRequest;
