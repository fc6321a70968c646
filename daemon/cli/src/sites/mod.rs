//! The caching proxy's commands: `proxy`, `why`, `tail`, `purge` and `warm`.

mod args;
mod page_list;
mod proxy;
mod purge;
mod sign;
mod sitemap;
mod tail;
mod warm;
mod why;

use http::Method;
use isochrone_config::{ClusterSpec, Row};
use serde_json::{Value, json};

use super::args::OutputFormat;
use super::client::{ApiRequest, RequestPayload};
use super::failure::CommandFailure;
use super::output::show;

pub(crate) use args::{PurgeArgs, WarmArgs, WhyArgs};
pub(crate) use proxy::{ProxyArgs, domain_name, proxy};
pub(crate) use purge::purge;
pub(crate) use sign::{SignArgs, sign};
pub(crate) use tail::{TailArgs, tail};
pub(crate) use warm::warm;
pub(crate) use why::why;

fn json_post(path: &str, body: &Value) -> Result<ApiRequest, CommandFailure> {
    Ok(ApiRequest::new(Method::POST, path)
        .header("content-type", "application/json")?
        .payload(RequestPayload::Bytes(body.to_string().into())))
}

/// Prepends `http://` to a URL that has no scheme.
fn absolute_url(typed: &str) -> String {
    if typed.contains("://") { typed.to_owned() } else { format!("http://{typed}") }
}

/// `isochrone config show` for a cluster file: prints its origins with defaults and presets expanded.
///
/// # Errors
/// If writing to stdout fails.
pub(crate) fn show_origins(spec: &ClusterSpec, format: OutputFormat) -> Result<(), CommandFailure> {
    let text: String = spec.origin_tables().iter().map(|origin| table_text("origin", origin)).collect();
    let tables = text.replace(" = (hidden)", " = '(hidden)'").parse::<toml::Table>().unwrap_or_default();
    Ok(show(format, &json!(tables), |_| if text.is_empty() { "# the file has no origins\n".to_owned() } else { text })?)
}

fn table_text(name: &str, table: &Row) -> String {
    let (mut text, mut below) = (format!("[[{name}]]\n"), String::new());
    for (key, field) in &table.fields {
        match &field.value {
            isochrone_config::Value::Tables(rows) => below.extend(rows.iter().map(|row| table_text(&format!("{name}.{key}"), row))),
            value => text.push_str(&format!("{key} = {value}\n")),
        }
    }
    format!("{text}\n{below}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_may_be_typed_without_its_scheme() {
        assert_eq!(absolute_url("shop.example/a"), "http://shop.example/a");
        assert_eq!(absolute_url("https://shop.example/a"), "https://shop.example/a");
    }
}
