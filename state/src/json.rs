//! States as JSON, such that programs with different fields can take turns with one entity.

use std::collections::{BTreeMap, VecDeque};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Decodes a state. Fields that it lacks are taken from `T::default()`.
pub(crate) fn decode<T: Serialize + DeserializeOwned + Default>(
    json: &[u8],
) -> serde_json::Result<T> {
    let first = match serde_json::from_slice(json) {
        Ok(state) => return Ok(state),
        Err(error) => error,
    };
    let (stored, default): (Value, _) = (
        serde_json::from_slice(json)?,
        serde_json::to_value(T::default())?,
    );
    let mut filled = stored.clone();
    // Only what serde asks for: an entry of a default map that was deleted must not come back.
    let state = loop {
        let message = match T::deserialize(&filled) {
            Ok(state) => break state,
            Err(error) => error.to_string(),
        };
        let missing = message
            .strip_prefix("missing field `")
            .and_then(|rest| rest.strip_suffix('`'));
        if !missing.is_some_and(|name| add_field(&mut filled, &default, name)) {
            return Err(first);
        }
    };
    match looks_renamed(&stored, &filled, &serde_json::to_value(&state)?) {
        true => Err(first),
        false => Ok(state),
    }
}

/// Adds the field wherever the default has it and `state` does not. Returns whether there was such a place.
fn add_field(state: &mut Value, default: &Value, name: &str) -> bool {
    let (Value::Object(state), Value::Object(default)) = (state, default) else {
        return false;
    };
    let mut is_added = false;
    for (field, value) in default {
        is_added |= match state.get_mut(field) {
            Some(present) => add_field(present, value, name),
            None => field == name && state.insert(field.clone(), value.clone()).is_none(),
        };
    }
    is_added
}

/// Whether a field was added beside one that the program does not know. The default would then hide the loss of a value.
fn looks_renamed(stored: &Value, filled: &Value, known: &Value) -> bool {
    let (Value::Object(stored), Value::Object(filled)) = (stored, filled) else {
        return false;
    };
    stored.iter().any(|(name, value)| match known.get(name) {
        Some(known) => looks_renamed(value, &filled[name], known),
        None => filled.len() > stored.len(),
    })
}

/// The same value with sorted lists: a `HashSet` has another order each time.
fn unordered(mut value: Value) -> Value {
    match &mut value {
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| *field = unordered(field.take())),
        Value::Array(elements) => {
            elements
                .iter_mut()
                .for_each(|element| *element = unordered(element.take()));
            elements.sort_by_cached_key(Value::to_string);
        }
        _ => {}
    }
    value
}

/// Whether `known` can be what the program has read from `stored`.
fn agrees(stored: &Value, known: &Value) -> bool {
    match (stored, known) {
        (Value::Object(stored), Value::Object(known)) => known
            .iter()
            .all(|(name, known)| stored.get(name).is_none_or(|stored| agrees(stored, known))),
        (Value::Array(stored), Value::Array(known)) => stored.len() == known.len(),
        _ => stored == known,
    }
}

/// `new` with the fields of `stored` that `T` does not know, or `None` if there are none to keep.
pub(crate) fn with_unknown_fields<T>(stored: &[u8], new: &T) -> Option<Vec<u8>>
where
    T: Serialize + DeserializeOwned + Default,
{
    let known = serde_json::to_value(decode::<T>(stored).ok()?).ok()?;
    let (stored, plain): (Value, _) = (
        serde_json::from_slice(stored).ok()?,
        serde_json::to_value(new).ok()?,
    );
    if stored == known {
        return None;
    }
    let mut merged = plain.clone();
    restore(&mut merged, stored, &known);
    if merged == plain {
        return None;
    }
    // An alias or a skipped field looks unknown too, but restoring it would change the state.
    let json = serde_json::to_vec(&merged).ok()?;
    let reread = serde_json::to_value(serde_json::from_slice::<T>(&json).ok()?).ok()?;
    (unordered(reread) == unordered(plain)).then_some(json)
}

/// Copies into `new` what `stored` has and `known` lacks.
fn restore(new: &mut Value, stored: Value, known: &Value) {
    match (new, stored, known) {
        (Value::Object(new), Value::Object(stored), Value::Object(known)) => {
            for (name, value) in stored {
                match (known.get(&name), new.get_mut(&name)) {
                    (Some(known), Some(new)) => restore(new, value, known),
                    (None, None) => drop(new.insert(name, value)),
                    _ => {}
                }
            }
        }
        // Elements have no identity, so only unchanged ones can be recognised.
        (Value::Array(new), Value::Array(stored), Value::Array(known)) => {
            let mut originals = BTreeMap::<_, VecDeque<_>>::new();
            for (known, stored) in known
                .iter()
                .zip(stored)
                .filter(|(known, stored)| agrees(stored, known))
            {
                originals
                    .entry(known.to_string())
                    .or_default()
                    .push_back(stored);
            }
            for element in new {
                if let Some(stored) = originals
                    .get_mut(&element.to_string())
                    .and_then(VecDeque::pop_front)
                {
                    let known = element.clone();
                    restore(element, stored, &known);
                }
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::*;

    #[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
    struct Cart {
        #[serde(alias = "sum")]
        total: u32,
        items: Vec<Item>,
        gift: Item,
    }

    #[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
    struct Item {
        name: String,
    }

    #[test]
    fn added_fields_get_defaults_but_renamed_and_mistyped_ones_fail() {
        let cart: Cart = decode(br#"{"total":3,"gift":{}}"#).unwrap();
        assert_eq!(
            cart,
            Cart {
                total: 3,
                ..Cart::default()
            }
        );
        for wrong in [r#"{"amount":3}"#, r#"{"total":"3"}"#, "[]", "null", "{"] {
            assert!(decode::<Cart>(wrong.as_bytes()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_older_program_keeps_the_fields_of_a_newer_one() {
        let items = json!([{"name": "a", "size": 1}, {"name": "b", "size": 2}]);
        let stored =
            json!({"total": 1, "coupon": "x", "items": items, "gift": {"name": "g", "note": "hi"}})
                .to_string();
        let mut cart: Cart = decode(stored.as_bytes()).unwrap();
        cart.total = 2;
        cart.items.remove(0);
        cart.gift.name = "h".into();
        let written = with_unknown_fields(stored.as_bytes(), &cart).unwrap();
        let expected = json!({"total": 2, "coupon": "x", "items": [items[1]], "gift": {"name": "h", "note": "hi"}});
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap(), expected);
    }

    #[test]
    #[allow(clippy::disallowed_types, reason = "users' states have them")]
    fn sets_skipped_fields_and_default_maps_do_not_get_in_the_way() {
        #[derive(Serialize, Deserialize)]
        struct User {
            tags: std::collections::HashSet<u32>,
            #[serde(skip_serializing_if = "Option::is_none")]
            coupon: Option<u32>,
            limits: BTreeMap<String, u32>,
            added: u32,
        }
        impl Default for User {
            fn default() -> Self {
                Self {
                    tags: [].into(),
                    coupon: None,
                    limits: [("day".into(), 9)].into(),
                    added: 7,
                }
            }
        }
        let user: User = decode(br#"{"tags":[],"coupon":1,"limits":{}}"#).unwrap();
        assert_eq!(
            (user.coupon, user.limits.len(), user.added),
            (Some(1), 0, 7)
        );
        let stored =
            json!({"tags": Vec::from_iter(0..50), "limits": {}, "added": 0, "newer": true})
                .to_string();
        let written = with_unknown_fields(
            stored.as_bytes(),
            &decode::<User>(stored.as_bytes()).unwrap(),
        );
        assert_eq!(
            serde_json::from_slice::<Value>(&written.unwrap()).unwrap()["newer"],
            true
        );
    }

    #[test]
    fn an_alias_is_not_written_back() {
        let stored = br#"{"sum":1,"items":[],"gift":{"name":""}}"#;
        assert_eq!(with_unknown_fields(stored, &Cart::default()), None);
    }
}
