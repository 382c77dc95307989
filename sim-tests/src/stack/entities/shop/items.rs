//! Items are changed, deleted and expire, while their index and their listing are queried, dropped and built again (rules X1 to X4).

use std::collections::BTreeSet;
use std::time::Duration;

use funk::typed::Message;
use funk_state::{Entity, EntityClient, Error, ErrorKind, Found, Index, Kind, Snapshot};
use futures_util::future::try_join_all;
use serde::{Deserialize, Serialize};

use super::versions::{Floors, Item, Version};
use super::{Program, Shop, Unmet, all_pages, now, random, require};

const KIND: &str = "item";
const OLD_BY_COLOUR: Index = Index::new(KIND, "colour");
const BY_COLOUR: Index = OLD_BY_COLOUR.version(2);
/// Their keys are one byte, from 0. Higher ones change less often, so that only a build gives them their terms.
const ITEMS: u8 = 16;
const COLOURS: u64 = 4;
const LONGEST_LIFE: Duration = Duration::from_secs(1);
/// Longer than any run.
const DAY: Duration = Duration::from_secs(86_400);

/// Makes a random change. The reply is its version.
#[derive(Serialize, Deserialize)]
struct ChangeItem;

impl Message for ChangeItem {
    type Reply = Result<usize, ()>;
}

#[derive(Serialize, Deserialize)]
struct ReadItem;

impl Message for ReadItem {
    type Reply = Item;
}

fn text((colour, version): (u8, usize)) -> String {
    format!("{colour}/{version}")
}

fn parse<T>(found: &Found<T>) -> Option<(u8, usize)> {
    let term = str::from_utf8(found.term.as_bytes()).ok()?;
    let (colour, version) = term.split_once('/')?;
    Some((colour.parse().ok()?, version.parse().ok()?))
}

/// What was known when a request began.
struct Begun {
    floors: Floors,
    /// By every clock, an item has expired if it was to before this true time.
    expired_before: Duration,
}

impl Shop {
    pub(super) fn items(&self, program: Program) -> Kind<Item> {
        let shop = self.clone();
        let kind = Kind::<Item>::new(KIND)
            .on(move |item, ChangeItem| std::future::ready(shop.change(item, program)))
            .on_read(async |item: Snapshot<Item>, ReadItem| item.into_inner());
        match program {
            Program::WithoutIndexes => kind,
            Program::WithOldTerms => kind.index(OLD_BY_COLOUR, |_| ["old"]),
            Program::Current => kind.index(BY_COLOUR, |item| {
                Vec::from_iter(item.terms.iter().copied().map(text))
            }),
        }
    }

    fn change(&self, mut item: Entity<Item>, program: Program) -> Result<usize, ()> {
        let (random, saw) = (&mut random(), item.version);
        let id = self.observe(|seen| seen.versions.next());
        item.version = Some(id);
        // The other changes alter no term.
        if saw.is_none() || random.chance(0.7) {
            let colours = (0..random.below(4)).map(|_| (random.below(COLOURS) as u8, id));
            item.terms = colours.collect();
        }
        match random.below(10) {
            0 => item.delete(),
            1 => {
                let life = random.span(Duration::ZERO, LONGEST_LIFE);
                item.expire_after(life);
                item.expires = Some(now() + life);
            }
            2 => {
                item.expire_after(DAY);
                item.expires = None;
            }
            3 => {
                item.cancel_expiry();
                item.expires = None;
            }
            _ => {}
        }
        let version = Version {
            key: item.key()[0],
            saw,
            item: item.exists().then(|| Item::clone(&item)),
            commits: !random.chance(0.1),
        };
        let reply = version.commits.then_some(id).ok_or(());
        self.observe(|seen| seen.versions.add(version));
        if program != Program::Current {
            self.reach("items changed by an older program");
        }
        reply
    }

    fn reveal(&self, version: usize) {
        let verdict = self.observe(|seen| seen.versions.reveal(version));
        self.shared.lock().note(verdict);
    }

    /// Sometimes queries at once, when other copies of the log are most likely to lag.
    pub(super) async fn change_item(&self, client: &EntityClient) {
        let random = &mut random();
        let key = random.below(ITEMS.into()).min(random.below(ITEMS.into()));
        if let Some(Ok(version)) = self.ask(client, key as u8, ChangeItem).await {
            self.reveal(version);
            if random.chance(0.3) {
                self.query_items(client).await;
            }
        }
    }

    /// The next query declares it again, so builds meet the faults.
    pub(super) async fn drop_index(&self, client: &EntityClient) {
        let name = random().pick(&[Some("colour"), None]);
        if !self.shared.is_calm() && client.drop_index(KIND, name).await == Ok(true) {
            self.reach("indexes dropped under faults");
        }
    }

    fn begin(&self) -> Begun {
        Begun {
            floors: self.observe(|seen| seen.versions.floors()),
            expired_before: now().saturating_sub(self.clock_margin()),
        }
    }

    /// What a request has seen of an item must be the `view` of a state that it may see.
    fn check_seen<T: PartialEq + std::fmt::Debug>(
        &self,
        (begun, key): (&Begun, u8),
        seen: &T,
        view: impl Fn(Option<&Item>) -> T,
    ) {
        let has_expired = |item: &Item| item.expires.is_some_and(|at| at < begun.expired_before);
        let allowed: Vec<_> = self.observe(|seen| {
            let mut candidates = seen.versions.candidates(key, &begun.floors);
            // An item that is created anew during a query may be found by a term from before its expiry.
            if candidates.iter().flatten().copied().all(has_expired) {
                candidates.retain(Option::is_none);
            }
            candidates.into_iter().map(view).collect()
        });
        self.expect("X2", allowed.contains(seen), || {
            format!("a query finds {seen:?} for item {key}, which had one of {allowed:?}")
        });
    }

    pub(super) async fn query_items(&self, client: &EntityClient) {
        let is_listing = random().chance(0.25);
        let result = match random().below(3) {
            _ if is_listing => self.list(client).await,
            0 => self.find_states(client).await,
            _ => self.find(client).await,
        };
        let Err(error) = result else {
            self.reach("queries compared with the states");
            return;
        };
        // An older program may get the query before the index is declared.
        let is_unknown = self.has_older_programs && error.kind() == ErrorKind::Invalid;
        self.expect("X2", error.is_retryable() || is_unknown, || {
            format!("a query fails: {error}")
        });
        let situations = [
            ("is being built", "queries rejected during a build"),
            ("yet to derive", "queries rejected by a stale index"),
        ];
        for (reason, situation) in situations {
            if error.to_string().contains(reason) {
                self.reach(situation);
                self.observe(|seen| seen.was_incomplete |= !is_listing);
            }
        }
    }

    async fn list(&self, client: &EntityClient) -> Result<(), Error> {
        let begun = self.begin();
        let page = client.keys(KIND).wait(Duration::ZERO).await?;
        for key in 0..ITEMS {
            let is_listed = page.keys().any(|found| found[..] == [key]);
            self.check_seen((&begun, key), &is_listed, |item| item.is_some());
        }
        Ok(())
    }

    async fn find(&self, client: &EntityClient) -> Result<(), Error> {
        let (random, begun) = (&mut random(), self.begin());
        let (least, is_reverse) = (random.pick(&[0, 0, 2]), random.chance(0.5));
        let mut query = client.find(BY_COLOUR).wait(Duration::ZERO);
        if least > 0 {
            query = query.from(least.to_string());
        }
        if is_reverse {
            query = query.reverse();
        }
        let mut entries = query.await?.entries;
        if is_reverse {
            entries.reverse();
        }
        let is_sorted = entries.is_sorted_by_key(|found| found.term.as_bytes().to_vec());
        let is_known = entries.iter().all(|found| parse(found).is_some());
        self.expect("X3", is_sorted && is_known, || {
            format!("a query finds {entries:?}")
        });
        for key in 0..ITEMS {
            let own = entries.iter().filter(|found| found.key[..] == [key]);
            let terms: BTreeSet<_> = own.filter_map(parse).collect();
            self.check_seen((&begun, key), &terms, |item| {
                let all = item.into_iter().flat_map(|item| &item.terms);
                all.copied().filter(|term| term.0 >= least).collect()
            });
            if let Some((_, version)) = terms.first() {
                self.reveal(*version);
            }
        }
        if self.observe(|seen| std::mem::take(&mut seen.was_incomplete)) && !self.shared.is_calm() {
            self.reach("indexes completed under faults");
        }
        Ok(())
    }

    /// Such a query leaves out an item that changes meanwhile, so only those that it finds are checked.
    async fn find_states(&self, client: &EntityClient) -> Result<(), Error> {
        let (begun, query) = (self.begin(), client.find(BY_COLOUR).wait(Duration::ZERO));
        for found in query.states::<Item>().await?.entries {
            let has_term = parse(&found).is_some_and(|term| found.value.terms.contains(&term));
            self.expect("X2", has_term, || format!("a query finds {found:?}"));
            self.check_state(&begun, found.key[0], &found.value);
        }
        Ok(())
    }

    fn check_state(&self, begun: &Begun, key: u8, item: &Item) {
        self.check_seen((begun, key), &item.version, |item| item?.version);
        if let Some(version) = item.version {
            self.reveal(version);
        }
    }

    /// The whole index and the listing equal the states.
    pub(super) async fn check_items(self, client: EntityClient) -> Result<(), Unmet> {
        let begun = self.begin();
        let reads = (0..ITEMS).map(|key| client.ask(vec![key], ReadItem).into_future());
        let (mut keys, mut rows) = (Vec::new(), Vec::new());
        for (key, item) in (0..).zip(try_join_all(reads).await?) {
            self.check_state(&begun, key, &item);
            keys.extend(item.version.map(|_| key));
            for term in item.terms {
                rows.push((text(term).into_bytes(), key));
            }
        }
        rows.sort();
        self.find(&client).await?;
        self.list(&client).await?;
        let found = all_pages(|| client.find(BY_COLOUR)).await?;
        let row = |found: &Found| (found.term.as_bytes().to_vec(), found.key[0]);
        require("X1", found.iter().map(row).eq(rows.clone()), || {
            format!("the index has {found:?}, and the states have {rows:?}")
        })?;
        let listed = all_pages(|| client.keys(KIND)).await?;
        let listed = Vec::from_iter(listed.iter().map(|found| found.key[0]));
        require("X1", listed == keys, || {
            format!("the listing has {listed:?}, and the items are {keys:?}")
        })
    }
}
