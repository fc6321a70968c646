//! Numbers as Redis parses and prints them.

use rustc_apfloat::ieee::{Double, X87DoubleExtended};
use rustc_apfloat::{Float, FloatConvert, Round, Status};

/// Redis refuses longer floats.
const FLOAT_BYTES_MAX: usize = 5 * 1024 - 1;

/// Parses an integer as Redis does. Accepts only the canonical form: no `+`, no leading zeros, no `-0` and no spaces.
pub fn parse_integer(text: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match text {
        b"0" => return Some(0),
        [b'1'..=b'9', ..] => (false, text),
        [b'-', b'1'..=b'9', ..] => (true, &text[1..]),
        _ => return None,
    };
    let append = |number: u64, digit: &u8| number.checked_mul(10)?.checked_add(char::from(*digit).to_digit(10)?.into());
    let magnitude = digits.iter().try_fold(0, append)?;
    if is_negative { 0_i64.checked_sub_unsigned(magnitude) } else { i64::try_from(magnitude).ok() }
}

/// A decimal number or an infinity. Overflow yields an infinity, and underflow zero.
pub(crate) fn parse_bound(text: &[u8]) -> Option<f64> {
    std::str::from_utf8(text).ok()?.parse().ok().filter(|number: &f64| !number.is_nan())
}

/// Like [`parse_bound`], but refuses overflow and underflow.
pub(crate) fn parse_score(text: &[u8]) -> Option<f64> {
    let has_nonzero_digit = || text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e')).any(|byte| matches!(byte, b'1'..=b'9'));
    parse_bound(text).filter(|number| !((number.is_infinite() || *number == 0.0) && has_nonzero_digit()))
}

/// C's `%.{digits}g`.
pub(crate) fn format_general(number: f64, digits: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..digits as i32).contains(&exponent) {
        trim_fraction(&format!("{number:.*}", (digits as i32 - 1 - exponent) as usize)).to_owned()
    } else {
        format!("{}e{exponent:+03}", trim_fraction(mantissa))
    }
}

pub(crate) fn format_score(score: f64) -> String {
    format_general(score, 17)
}

fn trim_fraction(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

/// The 80-bit `long double` in which Redis on x86 computes `INCRBYFLOAT`. With it, 0.1 + 0.2 prints as 0.3.
/// It is emulated, so every processor gets the same result.
#[derive(Clone, Copy)]
pub(crate) struct LongDouble(X87DoubleExtended);

impl LongDouble {
    pub(crate) const ZERO: Self = Self(X87DoubleExtended::ZERO);

    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let approximate = parse_bound(text).filter(|_| text.len() <= FLOAT_BYTES_MAX)?;
        if !text.iter().any(u8::is_ascii_digit) {
            return Some(Self(if approximate < 0.0 { -X87DoubleExtended::INFINITY } else { X87DoubleExtended::INFINITY }));
        }
        let parsed = X87DoubleExtended::from_str_r(std::str::from_utf8(text).ok()?, Round::NearestTiesToEven).ok()?;
        let out_of_range = parsed.value.is_infinite() || (parsed.value.is_zero() && parsed.status != Status::OK);
        (!out_of_range).then_some(Self(parsed.value))
    }

    pub(crate) fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    pub(crate) fn to_f64(self) -> f64 {
        let double: Double = self.0.convert(&mut false).value;
        f64::from_bits(double.to_bits() as u64)
    }

    /// Whether the number survives being rounded to an `f64`, printed and parsed again.
    pub(crate) fn survives_f64(self) -> bool {
        Self::parse(self.to_f64().to_string().as_bytes()).is_some_and(|parsed| parsed.0 == self.0)
    }

    /// The sum as `%.17Lf` without trailing zeros, or `None` if it is not finite.
    pub(crate) fn format_sum(self, other: Self) -> Option<String> {
        const SCALE: u128 = 10u128.pow(17);
        let sum = Some((self.0 + other.0).value).filter(|sum| sum.is_finite())?;
        // Its magnitude is significand * 2^exponent.
        let (significand, exponent) = (sum.to_bits() as u64, (sum.to_bits() >> 64 & 0x7fff) as i32 - 16383 - 63);
        let digits = if exponent >= 0 {
            format_shifted(significand, exponent.unsigned_abs())
        } else {
            let scaled = shift_right_to_even(u128::from(significand) * SCALE, exponent.unsigned_abs());
            trim_fraction(&format!("{}.{:017}", scaled / SCALE, scaled % SCALE)).to_owned()
        };
        Some(if sum.is_negative() && digits != "0" { format!("-{digits}") } else { digits })
    }
}

/// `number` is below 2^121.
fn shift_right_to_even(number: u128, bits: u32) -> u128 {
    let bits = bits.min(127);
    let (quotient, remainder, half) = (number >> bits, number & ((1 << bits) - 1), 1 << (bits - 1));
    quotient + u128::from(remainder > half || (remainder == half && quotient % 2 == 1))
}

/// The decimal digits of `number << bits`.
fn format_shifted(number: u64, mut bits: u32) -> String {
    const BASE: u128 = 10u128.pow(18);
    let mut limbs = vec![u128::from(number) % BASE, u128::from(number) / BASE];
    while bits > 0 {
        let step = bits.min(56);
        let mut carry = 0;
        for limb in &mut limbs {
            let shifted = (*limb << step) + carry;
            (*limb, carry) = (shifted % BASE, shifted / BASE);
        }
        limbs.extend((carry > 0).then_some(carry));
        bits -= step;
    }
    limbs.iter().rev().map(|limb| format!("{limb:018}")).collect::<String>().trim_start_matches('0').to_owned()
}
