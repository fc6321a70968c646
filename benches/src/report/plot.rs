//! SVG bar charts, with one group per figure and one bar per server. A bar is the median, and its whisker is the range.
//!
//! Figures differ by orders of magnitude, so each group has its own scale from zero, and every bar is labelled. The chart has its own
//! background, because an image cannot see the theme of the page that shows it.

use super::spread::Spread;
use crate::measurements::{ISOCHRONE, Measurement};

const WIDTH: u32 = 760;
/// The x coordinate at which bars start.
const LEFT: f64 = 100.0;
/// The distance from there to the largest sample of a group.
const LONGEST: f64 = 410.0;
const TITLE_HEIGHT: u32 = 54;
const HEADING_HEIGHT: u32 = 30;
const BAR_HEIGHT: u32 = 20;
const STYLE: &str = "text{font-family:sans-serif;font-size:13px;fill:#24292f}path{stroke:#24292f;fill:none}.h{font-weight:bold}";

pub(super) fn svg<'a>(title: &str, measurements: impl Iterator<Item = &'a Measurement>) -> String {
    let mut body = String::new();
    let mut y = TITLE_HEIGHT;
    for measurement in measurements {
        body += &format!("<text class=\"h\" x=\"14\" y=\"{}\">{}</text>\n", y + 22, escaped(&measurement.label));
        y += HEADING_HEIGHT;
        let largest = measurement.series.iter().map(|series| Spread::of(&series.samples).max).fold(f64::MIN_POSITIVE, f64::max);
        for series in &measurement.series {
            body += &bar(&series.server, Spread::of(&series.samples), largest, y);
            y += BAR_HEIGHT;
        }
    }
    let height = y + 12;
    let title = escaped(title);
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" height="{height}" role="img">
<title>{title}</title>
<style>{STYLE}</style>
<rect width="{WIDTH}" height="{height}" rx="6" fill="#f6f8fa"/>
<text class="h" x="14" y="26">{title}</text>
<text x="14" y="46">Median, with whiskers from minimum to maximum. Each group has its own scale.</text>
{body}</svg>
"##
    )
}

fn bar(server: &str, spread: Spread, largest: f64, y: u32) -> String {
    let [median, min, max] = [spread.median, spread.min, spread.max].map(|value| value / largest * LONGEST);
    let colour = if server == ISOCHRONE { "#f0923b" } else { "#9db4cc" };
    let server = escaped(server);
    format!(
        "<g transform=\"translate({LEFT} {y})\"><text x=\"-8\" y=\"13\" text-anchor=\"end\">{server}</text>\
         <rect width=\"{median:.1}\" height=\"16\" fill=\"{colour}\"/><path d=\"M{min:.1} 4v8m0 -4H{max:.1}m0 -4v8\"/>\
         <text x=\"{:.1}\" y=\"13\">{spread}</text></g>\n",
        max + 8.0
    )
}

fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::{Measurements, Unit};

    #[test]
    fn a_bar_is_the_median_and_its_whisker_is_the_range() {
        let mut measurements = Measurements::default();
        measurements.add("hits & <misses>", Unit::Micros, ISOCHRONE, [10.0, 1.0, 5.0]);
        let svg = svg("CPU", measurements.0.iter());
        for part in ["<rect width=\"205.0\"", "M41.0 4v8m0 -4H410.0", "hits &amp; &lt;misses&gt;"] {
            assert!(svg.contains(part), "{part}: {svg}");
        }
    }
}
