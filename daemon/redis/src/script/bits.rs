//! The `bit` library (bitop.luajit.org). `libraries.lua` extends the binary operators to any number of operands.

use mlua::{Lua, Table};

/// Rounds to the nearest integer, modulo 2³². Adding 2⁵² + 2⁵¹ leaves that in the low bits of the significand.
fn bits_of(number: f64) -> u32 {
    (number + 6_755_399_441_055_744.0).to_bits() as u32
}

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let unary = |name: &str, apply: fn(u32) -> u32| {
        library.set(name, lua.create_function(move |_, number: f64| Ok(apply(bits_of(number)).cast_signed()))?)
    };
    let binary = |name: &str, apply: fn(u32, u32) -> u32| {
        library.set(name, lua.create_function(move |_, (a, b): (f64, f64)| Ok(apply(bits_of(a), bits_of(b)).cast_signed()))?)
    };
    unary("tobit", |bits| bits)?;
    unary("bnot", |bits| !bits)?;
    unary("bswap", u32::swap_bytes)?;
    binary("band", |a, b| a & b)?;
    binary("bor", |a, b| a | b)?;
    binary("bxor", |a, b| a ^ b)?;
    binary("lshift", u32::wrapping_shl)?;
    binary("rshift", u32::wrapping_shr)?;
    binary("arshift", |bits, count| bits.cast_signed().wrapping_shr(count).cast_unsigned())?;
    binary("rol", u32::rotate_left)?;
    binary("ror", u32::rotate_right)?;
    library.set("tohex", lua.create_function(|_, (number, digits)| Ok(to_hex(number, digits)))?)?;
    Ok(library)
}

/// A negative number of digits selects upper case.
fn to_hex(number: f64, digits: Option<f64>) -> String {
    let digits = digits.map_or(8, |digits| bits_of(digits).cast_signed());
    let text = format!("{:08x}", bits_of(number)).split_off(8 - digits.unsigned_abs().min(8) as usize);
    if digits < 0 { text.to_uppercase() } else { text }
}
