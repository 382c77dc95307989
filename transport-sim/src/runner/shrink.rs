//! Delta debugging (Zeller and Hildebrandt 2002).

/// Removes ever smaller runs of items, until `still_fails` rejects the removal of each single item that is left.
///
/// The result is the last list that `still_fails` accepted, or else `items`.
pub fn shrink<T: Clone>(mut items: Vec<T>, mut still_fails: impl FnMut(&[T]) -> bool) -> Vec<T> {
    let mut size = items.len();
    while size > 0 {
        let (before, mut from) = (items.len(), 0);
        while from < items.len() {
            let fewer = [&items[..from], &items[items.len().min(from + size)..]].concat();
            match still_fails(&fewer) {
                true => items = fewer,
                false => from += size,
            }
        }
        // A removal can make an earlier item unnecessary, so single items are tried until none can go.
        if size > 1 || items.len() == before {
            size /= 2;
        }
    }
    items
}
