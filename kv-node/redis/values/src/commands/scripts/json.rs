//! The `cjson` library for Lua scripts. Strings are bytes and need not be UTF-8.
//!
//! Not here: its settings (`json_settings`).

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Result, Table, Value};

use super::json_settings::{self, JsonSettings, PRECISION_MAX};
use super::native::{Call, DEPTH_MAX, Library, as_number, fail, type_name};

/// The field of a metatable that marks its table as an array.
const ARRAY_MARK: &str = "__is_cjson_array";
/// Pairs of a byte and its backslash escape letter.
const ESCAPES: [(u8, u8); 8] =
    [(b'"', b'"'), (b'\\', b'\\'), (b'/', b'/'), (8, b'b'), (12, b'f'), (b'\n', b'n'), (b'\r', b'r'), (b'\t', b't')];

/// Registers an instance of the library, and returns its settings.
pub(super) fn add(json: &Library<'_>) -> Result<Rc<Cell<JsonSettings>>> {
    let settings = Rc::new(Cell::new(JsonSettings::DEFAULT));
    json_settings::add(json, &settings)?;
    let run = Rc::clone(json.run);
    json.add("new", move |call| {
        let instance = Library { lua: call.lua, run: &run, table: call.lua.create_table()? };
        add(&instance)?;
        Ok(instance.table)
    })?;
    let only_one = |call: &Call<'_>| if call.values.len() == 1 { Ok(()) } else { call.bad(1, "expected 1 argument") };
    json.table.raw_set("null", Value::NULL)?;
    json.table.raw_set("_NAME", "cjson")?;
    json.table.raw_set("_VERSION", "2.1.0")?;
    let current = Rc::clone(&settings);
    json.add("encode", move |call| {
        only_one(call)?;
        let mut writer = Writer { call, settings: current.get(), out: Vec::new() };
        writer.value(call.value(1), 1)?;
        call.lua.create_string(writer.out)
    })?;
    let current = Rc::clone(&settings);
    json.add("decode", move |call| {
        only_one(call)?;
        let mut reader = Reader { call, settings: current.get(), text: &call.string(1)?.as_bytes(), at: 0, began: 0 };
        let value = reader.token().and_then(|first| reader.value(first, 1))?;
        let last = reader.token()?;
        if matches!(last, Token::End) { Ok(value) } else { reader.expected("the end", &last) }
    })?;
    Ok(settings)
}

struct Writer<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    out: Vec<u8>,
}

fn unfit<T>(value: &Value, why: &str) -> Result<T> {
    fail(format!("Cannot serialise {}: {why}", type_name(value)))
}

impl Writer<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.call.run.spend_value(self.out.len())?;
        if let Value::String(text) = value {
            return self.string(&text.as_bytes());
        } else if let Value::Table(table) = value {
            return self.table(table, depth);
        } else if let Some(number) = as_number(value) {
            return self.number(number);
        }
        self.out.extend_from_slice(match value.as_boolean() {
            Some(true) => b"true",
            Some(false) => b"false",
            None if value.is_nil() || value.is_null() => b"null",
            None => return unfit(value, "type not supported"),
        });
        Ok(())
    }

    fn number(&mut self, number: f64) -> Result<()> {
        let value = Value::Number(number);
        if !number.is_finite() {
            match self.settings.encodes_invalid {
                Some(false) => return unfit(&value, "must not be NaN or Inf"),
                Some(true) => self.out.extend(number.to_string().to_lowercase().bytes()),
                None => self.out.extend_from_slice(b"null"),
            }
        } else if self.settings.precision < PRECISION_MAX {
            self.out.extend(rounded(number, self.settings.precision).bytes());
        } else if let Some(text) = self.call.lua.coerce_string(value)? {
            self.out.extend_from_slice(&text.as_bytes());
        }
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        self.out.push(b'"');
        for part in text.chunks(4096) {
            self.call.run.spend_value(self.out.len())?;
            for &byte in part {
                if !matches!(byte, ..b' ' | b'"' | b'\\' | b'/' | 127) {
                    self.out.push(byte);
                } else if let Some((_, letter)) = ESCAPES.iter().find(|(plain, _)| *plain == byte) {
                    self.out.extend([b'\\', *letter]);
                } else {
                    self.out.extend(format!("\\u{byte:04x}").bytes());
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> Result<()> {
        if depth > self.settings.encode_depth.min(DEPTH_MAX) {
            return fail(format!("Cannot serialise, excessive nesting ({depth})"));
        }
        let (count, length) = shape(self.call, table)?;
        let is_marked = table.metatable().map_or(Ok(false), |meta| meta.raw_get::<bool>(ARRAY_MARK))?;
        let length = if is_marked { table.raw_len() as i64 } else { length };
        let is_too_sparse = !is_marked && self.settings.is_too_sparse(count as usize, length as usize);
        let is_array = is_marked || (length > 0 && !is_too_sparse);
        if is_too_sparse && !self.settings.converts_sparse {
            return fail("Cannot serialise table: excessively sparse array");
        }
        self.out.push(if is_array { b'[' } else { b'{' });
        if is_array {
            (1..=length).try_for_each(|at| self.item(&table.raw_get(at)?, depth))?;
        } else {
            table.for_each(|key, value| self.key(&key).and_then(|()| self.item(&value, depth)))?;
        }
        self.out.pop_if(|last| *last == b',');
        self.out.push(if is_array { b']' } else { b'}' });
        Ok(())
    }

    fn item(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.value(value, depth + 1).map(|()| self.out.push(b','))
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        let Some(text) = self.call.lua.coerce_string(key.clone())? else {
            return unfit(key, "table key must be a number or string");
        };
        self.string(&text.as_bytes()).map(|()| self.out.push(b':'))
    }
}

/// Formats a finite number with `digits` significant digits, like C's `%g`.
fn rounded(number: f64, digits: usize) -> String {
    let scientific = format!("{number:.*e}", digits - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or_default();
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..digits as i32).contains(&exponent) {
        scientific.parse().unwrap_or(number).to_string()
    } else {
        format!("{}e{exponent:+03}", mantissa.trim_end_matches('0').trim_end_matches('.'))
    }
}

/// Returns a table's number of keys, and its largest key if all are positive integers (otherwise 0).
pub(super) fn shape(call: &Call<'_>, table: &Table) -> Result<(i64, i64)> {
    let mut count = 0;
    let mut greatest = Some(0);
    table.for_each(|key: Value, _: Value| {
        count += 1;
        greatest = greatest.zip(key.as_integer().filter(|at| *at > 0)).map(|(one, other): (i64, i64)| one.max(other));
        call.run.spend_value(0)
    })?;
    Ok((count, greatest.unwrap_or(0)))
}

enum Token {
    /// One of `{}[]:,`.
    Sign(u8),
    Plain(Value),
    /// An invalid token, with a description of the error.
    Invalid(&'static str),
    End,
}

struct Reader<'a> {
    call: &'a Call<'a>,
    settings: JsonSettings,
    text: &'a [u8],
    at: usize,
    /// The offset of the last token, or of the error within it.
    began: usize,
}

impl Reader<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        let (closing, expected) = match first {
            Token::Plain(value) => return Ok(value),
            Token::Sign(b'[') => (b']', "comma or array end"),
            Token::Sign(b'{') => (b'}', "comma or object end"),
            Token::Sign(_) | Token::Invalid(_) | Token::End => return self.expected("value", &first),
        };
        if depth > self.settings.decode_depth.min(DEPTH_MAX) {
            return fail(format!("Found too many nested data structures ({depth}) at character {}", self.at));
        }
        let table = self.call.lua.create_table()?;
        if closing == b']' && self.settings.marks_arrays {
            table.set_metatable(Some(self.call.lua.create_table_from([(ARRAY_MARK, true)])?))?;
        }
        for at in 1.. {
            let mut token = self.token()?;
            if at == 1 && matches!(token, Token::Sign(sign) if sign == closing) {
                break;
            }
            let mut key = Value::Integer(at);
            if closing == b'}' {
                (key, token) = (self.key(token)?, self.token()?);
            }
            table.raw_set(key, self.value(token, depth + 1)?)?;
            let next = self.token()?;
            if matches!(next, Token::Sign(sign) if sign == closing) {
                break;
            } else if !matches!(next, Token::Sign(b',')) {
                return self.expected(expected, &next);
            }
        }
        Ok(Value::Table(table))
    }

    /// Parses an object key and the colon after it.
    fn key(&mut self, token: Token) -> Result<Value> {
        let Token::Plain(key @ Value::String(_)) = token else { return self.expected("object key string", &token) };
        let colon = self.token()?;
        if matches!(colon, Token::Sign(b':')) { Ok(key) } else { self.expected("colon", &colon) }
    }

    fn expected<T>(&self, what: &str, found: &Token) -> Result<T> {
        let found = match found {
            Token::Sign(b'{') => "T_OBJ_BEGIN",
            Token::Sign(b'}') => "T_OBJ_END",
            Token::Sign(b'[') => "T_ARR_BEGIN",
            Token::Sign(b']') => "T_ARR_END",
            Token::Sign(b':') => "T_COLON",
            Token::Sign(_) => "T_COMMA",
            Token::Plain(Value::String(_)) => "T_STRING",
            Token::Plain(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Plain(Value::Number(_)) => "T_NUMBER",
            Token::Plain(_) => "T_NULL",
            Token::Invalid(why) => why,
            Token::End => "T_END",
        };
        fail(format!("Expected {what} but found {found} at character {}", self.began + 1))
    }

    fn rest(&self) -> &[u8] {
        self.text.get(self.at..).unwrap_or_default()
    }

    fn takes(&mut self, word: &[u8]) -> bool {
        let is_next = self.rest().starts_with(word);
        self.at += if is_next { word.len() } else { 0 };
        is_next
    }

    fn token(&mut self) -> Result<Token> {
        self.call.run.spend_value(0)?;
        self.at += self.rest().iter().take_while(|byte| b" \t\n\r".contains(byte)).count();
        self.began = self.at;
        Ok(match self.rest().first().copied() {
            None | Some(0) => Token::End,
            Some(sign @ (b'{' | b'}' | b'[' | b']' | b':' | b',')) if self.takes(&[sign]) => Token::Sign(sign),
            Some(b'"') => match self.string() {
                Ok(text) => Token::Plain(Value::String(self.call.lua.create_string(text)?)),
                Err(why) => Token::Invalid(why),
            },
            Some(b'+') if !self.settings.decodes_invalid => Token::Invalid("invalid token"),
            Some(b'+' | b'-' | b'0'..=b'9') => self.number().unwrap_or(Token::Invalid("invalid number")),
            Some(_) if self.takes(b"true") => Token::Plain(Value::Boolean(true)),
            Some(_) if self.takes(b"false") => Token::Plain(Value::Boolean(false)),
            Some(_) if self.takes(b"null") => Token::Plain(Value::NULL),
            Some(_) => self.number().unwrap_or(Token::Invalid("invalid token")),
        })
    }

    /// Parses a number. By default it also accepts `+1`, `01`, `Infinity` and `NaN`.
    fn number(&mut self) -> Option<Token> {
        let word = self.rest().split(|byte| !byte.is_ascii_alphanumeric() && !b"+-.".contains(byte)).next()?;
        let digits = word.strip_prefix(b"-").unwrap_or(word);
        let is_valid = matches!(digits, [b'0'] | [b'0', b'.' | b'e' | b'E', ..] | [b'1'..=b'9', ..]);
        if !is_valid && !self.settings.decodes_invalid {
            return None;
        }
        let number = str::from_utf8(word).ok()?.parse().ok()?;
        self.at += word.len();
        Some(Token::Plain(Value::Number(number)))
    }

    fn string(&mut self) -> std::result::Result<Vec<u8>, &'static str> {
        let mut text = Vec::new();
        let opening = self.at;
        self.at += 1;
        loop {
            let plain = self.rest().split(|byte| matches!(byte, b'"' | b'\\' | 0)).next().unwrap_or_default();
            text.extend_from_slice(plain);
            self.at += plain.len();
            self.began = self.at;
            if self.takes(b"\"") {
                self.began = opening;
                return Ok(text);
            } else if self.rest().starts_with(b"\\u") {
                text.extend(self.character().ok_or("invalid unicode escape code")?.encode_utf8(&mut [0; 4]).bytes());
            } else if self.takes(b"\\") {
                text.push(ESCAPES.iter().find(|(_, letter)| self.takes(&[*letter])).ok_or("invalid escape code")?.0);
            } else {
                return Err("unexpected end of string");
            }
        }
    }

    /// Parses one `\uXXXX` escape, or two for a surrogate pair.
    fn character(&mut self) -> Option<char> {
        let unit = || {
            let digits = self.rest().strip_prefix(b"\\u")?.get(..4)?;
            let unit = digits.iter().try_fold(0, |sum, digit| Some(sum * 16 + char::from(*digit).to_digit(16)? as u16));
            self.at += 6;
            unit
        };
        char::decode_utf16(std::iter::from_fn(unit)).next()?.ok()
    }
}
