//! Reads both encodings of a request into one tree.
//!
//! Invariants: a tree has at most [`VALUES_MAX`] values and [`DEPTH_MAX`] levels; text without
//! escapes is not copied.

use crate::error::{Kind, Result};
use crate::limits::{DEPTH_MAX, VALUES_MAX};
use percent_encoding::percent_decode;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use std::borrow::Cow;
use std::cell::Cell;

/// Numbers and truth values are text, as in a form.
#[derive(Debug, PartialEq)]
pub(crate) enum Value<'a> {
    Null,
    Text(Cow<'a, str>),
    List(Vec<Value<'a>>),
    Fields(Vec<Field<'a>>),
}

#[derive(Debug, PartialEq)]
pub(crate) struct Field<'a> {
    pub(crate) name: Cow<'a, str>,
    pub(crate) value: Value<'a>,
    pub(crate) is_read: Cell<bool>,
}

impl<'a> Field<'a> {
    const fn new(name: Cow<'a, str>, value: Value<'a>) -> Self {
        Self {
            name,
            value,
            is_read: Cell::new(false),
        }
    }
}

/// The fields of a JSON object. An empty body has none.
pub(crate) fn from_json(body: &[u8]) -> Result<Vec<Field<'_>>> {
    if body.is_empty() {
        return Ok(Vec::new());
    }
    let mut reader = serde_json::Deserializer::from_slice(body);
    let left = Cell::new(VALUES_MAX);
    let read = Seed {
        left: &left,
        depth: 0,
    }
    .deserialize(&mut reader);
    match read.and_then(|value| reader.end().map(|()| value)) {
        Ok(Value::Fields(fields)) => Ok(fields),
        Ok(_) => Err(Kind::SerializationException.says("The body must be a JSON object.")),
        Err(why) => {
            Err(Kind::SerializationException.says(format!("The body cannot be read: {why}.")))
        }
    }
}

#[derive(Clone, Copy)]
struct Seed<'a> {
    left: &'a Cell<usize>,
    depth: usize,
}

impl Seed<'_> {
    const fn below(self) -> Self {
        Self {
            depth: self.depth + 1,
            ..self
        }
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_> {
    type Value = Value<'de>;

    fn deserialize<D: de::Deserializer<'de>>(
        self,
        from: D,
    ) -> std::result::Result<Value<'de>, D::Error> {
        let left = self
            .left
            .get()
            .checked_sub(1)
            .filter(|_| self.depth <= DEPTH_MAX);
        self.left
            .set(left.ok_or_else(|| de::Error::custom("it has too many values"))?);
        from.deserialize_any(self)
    }
}

macro_rules! as_text {
    ($($visit:ident $type:ty),*) => {$(
        fn $visit<E>(self, value: $type) -> std::result::Result<Value<'de>, E> {
            Ok(Value::Text(value.to_string().into()))
        }
    )*};
}

impl<'de> Visitor<'de> for Seed<'_> {
    type Value = Value<'de>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("JSON")
    }

    as_text!(visit_bool bool, visit_i64 i64, visit_u64 u64, visit_f64 f64, visit_str &str);

    fn visit_borrowed_str<E>(self, text: &'de str) -> std::result::Result<Value<'de>, E> {
        Ok(Value::Text(text.into()))
    }

    fn visit_unit<E>(self) -> std::result::Result<Value<'de>, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(
        self,
        mut items: A,
    ) -> std::result::Result<Value<'de>, A::Error> {
        let all = std::iter::from_fn(|| items.next_element_seed(self.below()).transpose());
        all.collect::<std::result::Result<_, _>>().map(Value::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> std::result::Result<Value<'de>, A::Error> {
        let mut fields = Vec::new();
        let names = Cell::new(VALUES_MAX);
        while let Some(Value::Text(name)) = map.next_key_seed(Seed {
            left: &names,
            ..self
        })? {
            match map.next_value_seed(self.below())? {
                Value::Null => {}
                value => fields.push(Field::new(name, value)),
            }
        }
        Ok(Value::Fields(fields))
    }
}

/// The names and values of a form or query, decoded.
pub(crate) fn pairs(form: &[u8]) -> impl Iterator<Item = [Cow<'_, [u8]>; 2]> {
    let given = form
        .split(|byte| *byte == b'&')
        .filter(|pair| !pair.is_empty());
    given.map(|pair| {
        let mut halves = pair.splitn(2, |byte| *byte == b'=');
        [(); 2].map(|()| decoded(halves.next().unwrap_or_default()))
    })
}

fn decoded(bytes: &[u8]) -> Cow<'_, [u8]> {
    if !bytes.contains(&b'+') {
        return percent_decode(bytes).into();
    }
    let spaced: Vec<u8> = bytes
        .iter()
        .map(|byte| if *byte == b'+' { b' ' } else { *byte })
        .collect();
    percent_decode(&spaced).collect()
}

/// The fields of some forms, in which `A.2.B` is the field `B` of the second `A`.
pub(crate) fn from_forms<'a>(forms: [&'a [u8]; 2]) -> Result<Vec<Field<'a>>> {
    let malformed =
        |why| Kind::MalformedQueryString.says(format!("The parameters cannot be read: {why}."));
    let mut fields = Vec::new();
    for (count, pair) in forms.into_iter().flat_map(pairs).enumerate() {
        let texts = pair.map(|bytes| match bytes {
            Cow::Borrowed(bytes) => str::from_utf8(bytes).ok().map(Cow::Borrowed),
            Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
        });
        let [Some(name), Some(value)] = texts else {
            return Err(malformed("they are not UTF-8".into()));
        };

        // Some clients do not flatten lists and maps, so their steps `member` and `entry` are
        // skipped.
        let path = name
            .split('.')
            .enumerate()
            .filter(|(depth, step)| *depth == 0 || !["member", "entry"].contains(step));
        let path: Vec<&str> = path.map(|(_, step)| step).take(DEPTH_MAX + 1).collect();
        if count >= VALUES_MAX || path.len() > DEPTH_MAX {
            return Err(malformed("there are too many".into()));
        }

        let given_twice = || malformed(format!("{} is given twice", crate::text::shown(&name)));
        insert(&mut fields, &path, value).ok_or_else(given_twice)?;
    }

    fields.iter_mut().for_each(|field| number(&mut field.value));
    Ok(fields)
}

/// Returns `None` if the place has another value.
fn insert<'a>(fields: &mut Vec<Field<'a>>, path: &[&str], text: Cow<'a, str>) -> Option<()> {
    let (name, rest) = path.split_first()?;
    let at = fields
        .iter()
        .rposition(|field| field.name == *name)
        .unwrap_or_else(|| {
            fields.push(Field::new((*name).to_owned().into(), Value::Null));
            fields.len() - 1
        });
    let value = &mut fields[at].value;
    if *value == Value::Null && !rest.is_empty() {
        *value = Value::Fields(Vec::new());
    }
    match value {
        Value::Fields(inner) => return insert(inner, rest, text),
        Value::Null => *value = Value::Text(text),
        Value::Text(same) if rest.is_empty() && *same == text => {}
        Value::Text(_) | Value::List(_) => return None,
    }
    Some(())
}

/// Turns fields whose names are numbers into lists.
fn number(value: &mut Value<'_>) {
    let Value::Fields(fields) = value else {
        return;
    };
    fields.iter_mut().for_each(|field| number(&mut field.value));
    let index = |field: &Field<'_>| field.name.parse::<u32>().ok();
    if fields.iter().all(|field| index(field).is_some()) {
        fields.sort_by_key(index);
        *value = Value::List(fields.drain(..).map(|field| field.value).collect());
    }
}
