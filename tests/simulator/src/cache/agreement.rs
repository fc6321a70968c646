//! What applications may assume because replicas agree (C1): one region's listings and counters speak for all.

use std::collections::BTreeSet;

use futures_util::future::join_all;

use super::history::Write;
use super::patterns::Applications;
use super::{Deployment, Wrong};
use crate::redis::{CACHE, Reply};

const SHARED_KEYS: usize = 30;
/// An eviction can still be in flight while the regions are read.
const ATTEMPTS: usize = 2;

/// The texts in a reply, in any order.
fn texts(reply: &Reply) -> BTreeSet<String> {
    match reply {
        Reply::Array(parts) => parts.iter().flat_map(texts).collect(),
        reply => reply.text().map(str::to_owned).into_iter().collect(),
    }
}

impl<D: Deployment> Applications<'_, D> {
    /// Tags as sets and as counters. Several regions begin them at once, as they are evicted again and again.
    pub(super) async fn shared_tag(&self, region: usize) -> Option<()> {
        let number = self.below(SHARED_KEYS);
        let command = match self.below(8) {
            0 => format!("DEL members:{number}"),
            1..=3 => format!("SADD members:{number} {region}:{}", self.below(10)),
            _ => format!("INCR version:{number}"),
        };
        self.send(region, CACHE, command).await.map(drop)
    }

    /// Deletes the pages that one region lists for a pattern, and others if they exist there. No region may serve them afterwards.
    pub(super) async fn delete_matching(&self) -> Option<()> {
        let region = self.below(self.scale.regions);
        let listed_digit = self.below(5).to_string();
        let probed_digit = (5 + self.below(5)).to_string();
        let mut pages = self.history.borrow().keys();
        pages.retain(|key| key.starts_with("page"));
        let mut found = texts(&self.send(region, CACHE, format!("KEYS page:*{listed_digit}")).await?);
        let probed = Vec::from_iter(pages.iter().filter(|key| key.ends_with(&probed_digit)));
        let replies = self.pipeline(region, CACHE, probed.iter().map(|key| format!("EXISTS {key}")).collect()).await?;
        found.extend(probed.into_iter().zip(replies).filter(|(_, reply)| reply.number() == Some(1)).map(|(key, _)| key.clone()));
        let began = self.now();
        self.pipeline(region, CACHE, found.iter().map(|key| format!("DEL {key}")).collect()).await?;
        for key in pages.iter().filter(|key| key.ends_with(&listed_digit) || key.ends_with(&probed_digit)) {
            self.history.borrow_mut().record(key, Write::new(None, self.now(), true, began), 0);
        }
        Some(())
    }

    /// Compares the regions as clients see them, and then the replicas' digests.
    pub(super) async fn verify_agreement(&self) -> Option<()> {
        let mut differences = Vec::new();
        for _ in 0..ATTEMPTS {
            differences = self.differences().await?;
            if differences.is_empty() {
                break;
            }
            self.catch_up().await?;
        }
        for difference in differences.iter().take(3) {
            self.wrong(Wrong::Disagreement, difference);
        }
        let counts = join_all((0..self.scale.daemons()).map(|daemon| self.deployment.differing_keys(daemon))).await;
        if counts.iter().any(|count| *count > 0) {
            self.wrong(Wrong::Disagreement, format_args!("the daemons' digests differ in {counts:?} keys"));
        }
        Some(())
    }

    async fn differences(&self) -> Option<Vec<String>> {
        let reads = |number| [format!("SMEMBERS members:{number}"), format!("GET version:{number}")];
        let mut commands = Vec::from_iter((0..SHARED_KEYS).flat_map(reads));
        commands.extend(["KEYS page:*".to_owned(), "KEYS hash:*".to_owned()]);
        let views = join_all((0..self.scale.regions).map(|region| self.pipeline(region, CACHE, commands.clone()))).await;
        let views: Vec<Vec<Reply>> = views.into_iter().collect::<Option<_>>()?;
        let mut differences = Vec::new();
        for (index, command) in commands.iter().enumerate() {
            for (region, view) in views.iter().enumerate() {
                let differing = &texts(&views[0][index]) ^ &texts(&view[index]);
                if !differing.is_empty() {
                    differences.push(format!("regions 0 and {region} differ on {command}: {:.200}", format!("{differing:?}")));
                }
            }
        }
        Some(differences)
    }
}
