//! The `struct` library, with the formats that Redis' Lua API reference lists. Sizes are those of a 64-bit little-endian machine.

use mlua::{Error, Lua, LuaString, Result, Table};

use super::budget::Budget;

const INTEGER_BYTES_MAX: usize = 32;

#[derive(Clone, Copy)]
enum FieldType {
    Integer {
        is_signed: bool,
    },
    Float,
    Padding,
    /// Of a fixed length, or with size 0 of a length that is given otherwise.
    Characters,
    /// Ends with a zero byte.
    Terminated,
}

/// Reads a format field by field.
struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(format: &'a [u8], budget: &Budget) -> Result<Self> {
        budget.spend(format.len() as u64)?;
        Ok(Self { rest: format, is_big_endian: false, alignment: 1 })
    }

    fn number(&mut self, default: usize) -> Result<usize> {
        let Some(digits) = self.rest.split_off(..self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count()) else {
            return Ok(default);
        };
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>().map_err(|_| Error::runtime("integral size overflow"))?;
        Ok(number.unsigned_abs() as usize)
    }

    /// The next field's type, size and offset, if the previous one ends at `end`.
    fn next(&mut self, end: usize) -> Result<Option<(FieldType, usize, usize)>> {
        while let Some(&letter) = self.rest.split_off_first() {
            let integer = FieldType::Integer { is_signed: letter.is_ascii_lowercase() };
            let (field_type, size) = match letter {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.number(4)? {
                    size @ ..=INTEGER_BYTES_MAX => (integer, size),
                    size => return Err(Error::runtime(format!("integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"))),
                },
                b'f' => (FieldType::Float, 4),
                b'd' => (FieldType::Float, 8),
                b'x' => (FieldType::Padding, 1),
                b'c' => return Ok(Some((FieldType::Characters, self.number(1)?, end))),
                b's' => return Ok(Some((FieldType::Terminated, 0, end))),
                _ => {
                    self.apply_option(letter)?;
                    continue;
                }
            };
            let mask = size.clamp(1, self.alignment) - 1;
            return Ok(Some((field_type, size, end + ((mask + 1 - (end & mask)) & mask))));
        }
        Ok(None)
    }

    fn apply_option(&mut self, letter: u8) -> Result<()> {
        match letter {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = letter == b'>',
            b'!' => self.alignment = self.number(8)?,
            _ => return Err(Error::runtime(format!("invalid format option '{}'", letter.escape_ascii()))),
        }
        if !self.alignment.is_power_of_two() {
            return Err(Error::runtime(format!("alignment {} is not a power of 2", self.alignment)));
        }
        Ok(())
    }

    /// Converts between little-endian order and that of the format.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

pub(super) fn pack(lua: &Lua, (format, values): (LuaString, Table), budget: &Budget) -> Result<LuaString> {
    let format = format.as_bytes();
    let mut format = Format::new(&format, budget)?;
    let mut output = Vec::new();
    let mut index = 0;
    while let Some((field_type, size, offset)) = format.next(output.len())? {
        output.resize(offset, 0);
        index += usize::from(!matches!(field_type, FieldType::Padding));
        match field_type {
            FieldType::Padding => output.push(0),
            FieldType::Integer { .. } | FieldType::Float => {
                let number: f64 = values.raw_get(index)?;
                let bits = match field_type {
                    FieldType::Float if size == 4 => (number as f32).to_bits().into(),
                    FieldType::Float => number.to_bits(),
                    _ if number < 0.0 => (number as i64).cast_unsigned(),
                    _ => number as u64,
                };
                output.extend(bits.to_le_bytes());
                output.resize(offset + size, 0);
                format.reorder(&mut output[offset..]);
            }
            FieldType::Characters | FieldType::Terminated => {
                let text = values.raw_get::<LuaString>(index)?.as_bytes();
                let part = if size == 0 { Some(&text[..]) } else { text.get(..size) };
                output.extend(part.ok_or_else(|| Error::runtime("string too short"))?);
                output.extend(matches!(field_type, FieldType::Terminated).then_some(0));
            }
        }
        budget.check_bytes(output.len())?;
    }
    lua.create_string(output)
}

/// Returns the values, followed by the position after them, and the number of all these.
pub(super) fn unpack(lua: &Lua, (format, data, start): (LuaString, LuaString, Option<i64>), budget: &Budget) -> Result<(Table, usize)> {
    let too_short = || Error::runtime("data string too short");
    let format = format.as_bytes();
    let data = data.as_bytes();
    let mut format = Format::new(&format, budget)?;
    let mut end = usize::try_from(start.unwrap_or(1).saturating_sub(1)).map_err(|_| Error::runtime("offset must be 1 or greater"))?;
    let values = lua.create_table()?;
    while let Some((field_type, mut size, offset)) = format.next(end)? {
        let rest = data.get(offset..).ok_or_else(too_short)?;
        match field_type {
            FieldType::Characters if size == 0 => {
                size = values.raw_pop::<f64>().map_err(|_| Error::runtime("format 'c0' needs a previous size"))? as usize;
            }
            FieldType::Terminated => {
                size = 1 + rest.iter().position(|byte| *byte == 0).ok_or_else(|| Error::runtime("unfinished string in data"))?;
            }
            _ => {}
        }
        let field = rest.get(..size).ok_or_else(too_short)?;
        budget.spend(size as u64 / 32)?;
        match field_type {
            FieldType::Padding => {}
            FieldType::Characters => values.raw_push(lua.create_string(field)?)?,
            FieldType::Terminated => values.raw_push(lua.create_string(&field[..size - 1])?)?,
            FieldType::Integer { .. } | FieldType::Float => values.raw_push(number_of(field_type, field, &format))?,
        }
        end = offset + size;
    }
    values.raw_push(end + 1)?;
    let count = values.raw_len();
    Ok((values, count))
}

fn number_of(field_type: FieldType, field: &[u8], format: &Format<'_>) -> f64 {
    let mut bytes = field.to_vec();
    format.reorder(&mut bytes);
    let bits = bytes.iter().rev().fold(0, |bits: u64, byte| bits << 8 | u64::from(*byte));
    let unused = 64 - 8 * field.len().clamp(1, 8);
    match field_type {
        FieldType::Float if field.len() == 4 => f32::from_bits(bits as u32).into(),
        FieldType::Float => f64::from_bits(bits),
        FieldType::Integer { is_signed: true } => ((bits << unused).cast_signed() >> unused) as f64,
        _ => bits as f64,
    }
}

pub(super) fn size(_: &Lua, (format,): (LuaString,), budget: &Budget) -> Result<usize> {
    let format = format.as_bytes();
    let mut format = Format::new(&format, budget)?;
    let mut end = 0;
    while let Some((field_type, size, offset)) = format.next(end)? {
        if size == 0 && matches!(field_type, FieldType::Characters | FieldType::Terminated) {
            return Err(Error::runtime("the options 's' and 'c0' have no fixed size"));
        }
        end = offset + size;
    }
    Ok(end)
}
