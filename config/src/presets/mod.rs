//! Presets for common applications. Each is written like an `[[origin]]`, and the origin's own settings take precedence over it.

pub(crate) struct Preset {
    pub(crate) name: &'static str,
    /// The first file level that knows it.
    pub(crate) level: u32,
    pub(crate) text: &'static str,
}

pub(crate) const PRESETS: &[Preset] = &[
    Preset { name: "wordpress", level: 0, text: include_str!("wordpress.toml") },
    Preset { name: "drupal", level: 0, text: include_str!("drupal.toml") },
    Preset { name: "magento", level: 0, text: include_str!("magento.toml") },
    Preset { name: "shopware", level: 0, text: include_str!("shopware.toml") },
    Preset { name: "typo3", level: 0, text: include_str!("typo3.toml") },
    Preset { name: "symfony", level: 0, text: include_str!("symfony.toml") },
    Preset { name: "api-platform", level: 0, text: include_str!("api-platform.toml") },
    Preset { name: "nextjs", level: 2, text: include_str!("nextjs.toml") },
    Preset { name: "django", level: 2, text: include_str!("django.toml") },
    Preset { name: "rails", level: 2, text: include_str!("rails.toml") },
    Preset { name: "laravel", level: 2, text: include_str!("laravel.toml") },
    Preset { name: "mediawiki", level: 7, text: include_str!("mediawiki.toml") },
];

pub(crate) const PRESET_NAMES: [&str; PRESETS.len()] = {
    let mut names = [""; PRESETS.len()];
    let mut i = 0;
    while i < names.len() {
        names[i] = PRESETS[i].name;
        i += 1;
    }
    names
};
