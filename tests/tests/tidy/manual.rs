//! Checks that the links of all Markdown files lead somewhere, and that the manual's contents list every page.

use std::path::Path;

use crate::{files, read, root};

/// The lines outside code blocks.
fn prose(text: &str) -> Vec<&str> {
    let mut is_code = false;
    let mut lines = Vec::new();
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if !is_code {
            lines.push(line);
        }
    }
    lines
}

/// The anchor that GitHub and mdBook give a heading.
fn anchor_of(heading: &str) -> String {
    let kept = heading.trim().chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

fn has_anchor(text: &str, anchor: &str) -> bool {
    let mut headings = prose(text).into_iter().filter(|line| line.starts_with('#'));
    text.contains(&format!("<a id=\"{anchor}\">")) || headings.any(|line| anchor_of(line.trim_start_matches('#')) == anchor)
}

/// The relative links in `text` whose file or anchor is missing, if `text` is the file at `page`.
fn broken_links(page: &Path, text: &str) -> Vec<String> {
    let mut broken = Vec::new();
    for line in prose(text) {
        let outside_code: String = line.split('`').step_by(2).collect();
        let links = outside_code.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
            let is_valid = match anchor {
                "" => target.exists(),
                anchor => std::fs::read_to_string(target).is_ok_and(|text| has_anchor(&text, anchor)),
            };
            if !is_valid {
                broken.push(link.to_owned());
            }
        }
    }
    broken
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    for page in files().into_iter().filter(|file| file.ends_with(".md")) {
        assert_eq!(broken_links(&root().join(&page), &read(&page)), [""; 0], "in {page}");
    }

    let text = "[a](redis.md#lists) [b](redis.md#queues) [c](absent.md) [d](#reporting-a-vulnerability) `[e](absent.md)`";
    assert_eq!(broken_links(&root().join("docs/security.md"), text), ["redis.md#queues", "absent.md"]);
}

#[test]
fn the_contents_list_every_page() {
    let contents = read("docs/SUMMARY.md");
    let pages = files().into_iter().filter_map(|file| file.strip_prefix("docs/").map(str::to_owned));
    for page in pages.filter(|page| page.ends_with(".md") && !page.contains('/') && page != "SUMMARY.md") {
        assert!(contents.contains(&format!("]({page})")), "docs/SUMMARY.md lacks {page}");
    }
}
