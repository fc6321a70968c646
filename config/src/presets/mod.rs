//! Presets for common applications. Each is written like an `[[origin]]`, and the origin's own settings take precedence over it.

pub(crate) const PRESET_NAMES: [&str; 12] =
    ["wordpress", "drupal", "magento", "shopware", "typo3", "symfony", "api-platform", "nextjs", "django", "rails", "laravel", "mediawiki"];

/// In the order of [`PRESET_NAMES`].
pub(crate) const PRESETS: [&str; PRESET_NAMES.len()] = [
    include_str!("wordpress.toml"),
    include_str!("drupal.toml"),
    include_str!("magento.toml"),
    include_str!("shopware.toml"),
    include_str!("typo3.toml"),
    include_str!("symfony.toml"),
    include_str!("api-platform.toml"),
    include_str!("nextjs.toml"),
    include_str!("django.toml"),
    include_str!("rails.toml"),
    include_str!("laravel.toml"),
    include_str!("mediawiki.toml"),
];
