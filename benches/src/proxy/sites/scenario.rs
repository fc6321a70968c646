//! The two dimensions of the `sites` case.

use std::fmt;

use clap::ValueEnum;

/// A site's settings, and how its origin responds. Every response body has 1 KiB before compression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Scenario {
    /// Only hosts and upstreams.
    Bare,
    Wordpress,
    Drupal,
    Magento,
    Shopware,
    Typo3,
    Symfony,
    ApiPlatform,
    /// Behind a load balancer that sends X-Forwarded-For.
    Trusted,
    /// The origin compresses, and sends Vary: Accept-Encoding.
    Vary,
    /// A rate limit that is counted but never reached.
    RateLimit,
    /// wordpress, trusted, vary and rate-limit together.
    Combined,
    /// A private response of a type that is not compressed.
    Uncacheable,
    /// Private HTML. nginx has gzip on.
    UncacheableHtml,
}

impl Scenario {
    pub(super) const fn is_hit(self) -> bool {
        !matches!(self, Self::Uncacheable | Self::UncacheableHtml)
    }

    /// Whether this scenario is `part`, or combines it with others.
    pub(super) fn includes(self, part: Self) -> bool {
        self == part || (self == Self::Combined && matches!(part, Self::Wordpress | Self::Trusted | Self::Vary | Self::RateLimit))
    }

    pub(super) fn preset(self) -> Option<String> {
        let presets = [Self::Wordpress, Self::Drupal, Self::Magento, Self::Shopware, Self::Typo3, Self::Symfony, Self::ApiPlatform];
        presets.into_iter().find(|&preset| self.includes(preset)).map(|preset| preset.to_string())
    }
}

/// The size of the configuration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Scale {
    /// One site with no rules but those of its preset.
    Single,
    Rules10,
    Rules1000,
    Sites10,
    Sites1000,
}

impl Scale {
    pub(super) const fn rules(self) -> u32 {
        match self {
            Self::Rules10 => 10,
            Self::Rules1000 => 1000,
            _ => 0,
        }
    }

    pub(super) const fn sites(self) -> u32 {
        match self {
            Self::Sites10 => 10,
            Self::Sites1000 => 1000,
            _ => 1,
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}

impl fmt::Display for Scale {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
    }
}
