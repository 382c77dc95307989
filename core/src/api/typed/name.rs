//! Finds the handler of a message by its name.

use std::collections::BTreeMap;

/// The entry with this name, or else the only one whose name differs just in the modules of its generic arguments.
///
/// Senders keep those modules in the name, because a program may handle both `Batch<cart::Add>` and `Batch<stock::Add>`.
pub fn find_by_message_name<'a, V>(
    entries: &'a BTreeMap<&'static str, V>,
    name: &str,
) -> Option<&'a V> {
    entries.get(name).or_else(|| {
        let wanted = without_modules(name)?;
        let mut found = entries
            .iter()
            .filter(|(name, _)| without_modules(name).as_ref() == Some(&wanted));
        let (_, first) = found.next()?;
        found.next().is_none().then_some(first)
    })
}

/// `None` unless the name has generic arguments.
fn without_modules(name: &str) -> Option<String> {
    let (outer, arguments) = name.split_at(name.find('<')?);
    let paths = arguments.split_inclusive(['<', '>', '(', ')', '[', ']', '&', ',', ';', ' ']);
    let last_segments = paths.filter_map(|path| path.rsplit("::").next());
    Some(std::iter::once(outer).chain(last_segments).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_count_only_where_they_tell_handlers_apart() {
        let names = [
            "Batch<(u8, alloc::vec::Vec<[shop::Ping; 2]>)>",
            "Batch<cart::Add>",
            "Batch<stock::Add>",
            "cart::Clear",
        ];
        let entries = BTreeMap::from_iter(names.into_iter().zip(0..));
        for (name, expected) in [
            ("Batch<(u8, std::Vec<[client::v2::Ping; 2]>)>", Some(0)),
            ("Batch<(u8, std::Vec<[shop::Pong; 2]>)>", None),
            ("Batch<stock::Add>", Some(2)),
            ("Batch<moved::Add>", None),
            ("stock::Clear", None),
        ] {
            let found = find_by_message_name(&entries, name).copied();
            assert_eq!(found, expected, "{name}");
        }
    }
}
