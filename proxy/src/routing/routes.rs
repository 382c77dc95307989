//! `--route`: a key, a kind and a deadline for the paths below a prefix.
//!
//! The route decides the key, so a path that only some servers would match with a prefix is rejected like an ambiguous key.

use std::fmt;
use std::sync::OnceLock;
use std::time::Duration;

use clap::ValueEnum;
use funk_config::internal::seconds;
use funk_http::key::{Ambiguous, Key, path_segment};
use funk_state::internal::blob::KindName;
use http::request::Parts;

use super::json::fold_case;
use super::key::{self, KeyIn};

/// In a prefix: any one segment.
const ANY: &str = "*";
/// In a prefix: any one segment, which is the key.
const KEY: &str = "{key}";

/// How a key's value reaches the program, from the most cautious way on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Delivery {
    #[default]
    Url,
    /// With the request.
    Inline,
    /// With the request, even before it is durable.
    Pipelined,
}

#[derive(Clone, Debug)]
pub(super) struct Route {
    pub(super) prefix: Vec<String>,
    pub(super) key: Option<KeyIn>,
    pub(super) deadline: Option<Duration>,
    pub(super) delivery: Option<Delivery>,
    pub(super) kind: Option<KindName>,
}

/// Parses `/prefix key=WHERE kind=KIND deadline=SECONDS`.
pub(super) fn parse(text: &str) -> Result<Route, String> {
    let allowed = "expected a prefix with {key}, key=WHERE, kind=KIND, deadline=SECONDS or state=inline, for example '/carts/{key} kind=cart'";
    let mut words = text.split_whitespace();
    let prefix = words.next().and_then(|word| word.strip_prefix('/'));
    let prefix = prefix.ok_or(allowed)?.split_terminator('/');
    let mut keys = prefix.clone().enumerate().filter(|(_, text)| *text == KEY);
    let key = keys.next().map(|(at, _)| key::parse(&format!("path:{at}")));
    if key.is_some()
        && (keys.next().is_some() || words.clone().any(|word| word.starts_with("key=")))
    {
        return Err(format!(
            "a route has one key: give either one {KEY} or key=WHERE"
        ));
    }
    let mut route = Route {
        prefix: prefix.map(segment).collect::<Result<_, _>>()?,
        key: key.transpose()?,
        kind: None,
        deadline: None,
        delivery: None,
    };
    for word in words {
        match word.split_once('=') {
            Some(("key", value)) if route.key.is_none() => route.key = Some(key::parse(value)?),
            Some(("kind", value)) if route.kind.is_none() => route.kind = Some(value.parse()?),
            Some(("deadline", value)) if route.deadline.is_none() => {
                route.deadline = Some(seconds(value)?)
            }
            Some(("state", value)) if route.delivery.is_none() => {
                route.delivery =
                    Some(Delivery::from_str(value, false).map_err(|_| {
                        format!("unexpected `{word}`: use url, inline or pipelined")
                    })?)
            }
            _ => return Err(format!("unexpected `{word}`: {allowed}")),
        }
    }
    if route.key.is_none()
        && route.kind.is_none()
        && route.deadline.is_none()
        && route.delivery.is_none()
    {
        return Err(allowed.to_owned());
    }
    Ok(route)
}

fn segment(text: &str) -> Result<String, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~@$+".contains(&byte);
    if text == KEY {
        return Ok(ANY.to_owned());
    }
    if text == ANY || (text.bytes().all(is_plain) && !matches!(text, "" | "." | "..")) {
        return Ok(text.to_owned());
    }
    Err(format!(
        "`{text}` cannot be a segment of a prefix: use letters, digits and -._~@$+, {KEY} for the key, or * for any one segment"
    ))
}

/// In the syntax of [`parse`], without the default kind and state.
impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut key = self.key.as_ref().map(|key| format!("{key:?}"));
        let segments = self.prefix.iter().enumerate().map(|(at, segment)| {
            let key = key.take_if(|key| segment == ANY && *key == format!("path:{at}"));
            key.map_or(segment.as_str(), |_| KEY)
        });
        write!(f, "/{}", Vec::from_iter(segments).join("/"))?;
        if let Some(key) = key {
            write!(f, " key={key}")?;
        }
        if let Some(kind) = self.kind.as_ref().and_then(KindName::unless_default) {
            write!(f, " kind={kind}")?;
        }
        f.write_str(match self.delivery.unwrap_or_default() {
            Delivery::Url => "",
            Delivery::Inline => " state=inline",
            Delivery::Pipelined => " state=pipelined",
        })?;
        match self.deadline {
            Some(deadline) => write!(f, " deadline={}", deadline.as_secs_f64()),
            None => Ok(()),
        }
    }
}

/// Puts the most specific route first, and rejects conflicts.
pub(super) fn ordered(mut routes: Vec<Route>) -> Result<Vec<Route>, String> {
    for (at, route) in routes.iter().enumerate() {
        if let Some(other) = routes[..at]
            .iter()
            .find(|other| other.conflicts_with(route))
        {
            let (first, second) = (other.prefix.join("/"), route.prefix.join("/"));
            return Err(format!(
                "/{first} and /{second} are the same or differ in case: merge or rename them"
            ));
        }
    }
    routes.sort_by_cached_key(|route| {
        let wildcards: Vec<bool> = route.prefix.iter().map(|segment| segment == ANY).collect();
        (std::cmp::Reverse(wildcards.len()), wildcards)
    });
    Ok(routes)
}

pub(crate) struct Routes {
    /// Those of `--route`, [`ordered`].
    explicit: Vec<Route>,
    /// Those of `--routes-file`, [`ordered`]. Only with `--await-routes` are they set after the start.
    pub(super) declared: OnceLock<Vec<Route>>,
    key: KeyIn,
    deadline: Duration,
}

impl Routes {
    /// `key` and `deadline` apply where no route sets them.
    pub(super) fn new(
        explicit: Vec<Route>,
        key: Option<KeyIn>,
        deadline: Duration,
    ) -> Result<Self, String> {
        Ok(Self {
            explicit: ordered(explicit).map_err(|why| format!("--route {why}"))?,
            declared: OnceLock::new(),
            key: key.unwrap_or(KeyIn::None),
            deadline,
        })
    }

    /// Rule E21: a route that has a key of its own shares its entities with other keys only if it names their kind.
    pub(crate) fn check_kinds(&self) -> Result<(), String> {
        let has_key = |key: &KeyIn| !matches!(key, KeyIn::None);
        let default = ("--key".to_owned(), KindName::default(), true);
        let mut sources = Vec::from_iter(has_key(&self.key).then_some(default));
        for (at, route) in self.explicit.iter().enumerate() {
            let outer = || {
                self.explicit[at + 1..]
                    .iter()
                    .filter(|outer| outer.covers(route))
            };
            let inherited = outer().find_map(|outer| outer.key.as_ref());
            let inherited = inherited.unwrap_or(&self.key);
            let key = route.key.as_ref().unwrap_or(inherited);
            let is_named = route.kind.is_some();
            if has_key(key) && (is_named || format!("{key:?}") != format!("{inherited:?}")) {
                let kind = route
                    .kind
                    .clone()
                    .or_else(|| outer().find_map(|outer| outer.kind.clone()));
                sources.push((
                    format!("--route '{route}'"),
                    kind.unwrap_or_default(),
                    is_named,
                ));
            }
        }
        for (name, kind, _) in sources.iter().filter(|(.., is_named)| !is_named) {
            if let Some((other, ..)) = sources
                .iter()
                .find(|(other, own, _)| other != name && own == kind)
            {
                let kind = kind.as_str();
                return Err(format!(
                    "{name} has no kind=, so equal keys would reach the same entity through it and through {other}. \
                     Add a kind of its own, which starts empty, or kind={kind} to share the entities that it has now"
                ));
            }
        }
        Ok(())
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &KeyIn> {
        self.explicit
            .iter()
            .chain(self.declared.get().into_iter().flatten())
            .filter_map(|route| route.key.as_ref())
            .chain([&self.key])
    }

    /// The names of the headers that are keys.
    pub(crate) fn key_headers(&self) -> impl Iterator<Item = &str> {
        self.keys().filter_map(|key| match key {
            KeyIn::Head(text, _) => text.strip_prefix("header:"),
            _ => None,
        })
    }

    pub(crate) fn kinds(&self) -> Vec<String> {
        let all = self
            .explicit
            .iter()
            .chain(self.declared.get().into_iter().flatten());
        all.filter_map(|route| Some(route.kind.as_ref()?.as_str().to_owned()))
            .collect()
    }

    /// Whether the request depends on declared routes that are not known yet.
    pub(super) fn is_undecided(&self, request: &Parts) -> bool {
        self.declared.get().is_none() && !self.is_explicit(request, &mut Vec::new())
    }

    /// Whether `--route` says which entity the request is for.
    fn is_explicit(&self, request: &Parts, segments: &mut Vec<String>) -> bool {
        self.explicit.iter().any(|route| {
            (route.key.is_some() || route.kind.is_some())
                && route.matches(request, segments).unwrap_or(false)
        })
    }

    /// The one declared route that applies. Each describes an endpoint completely, so it inherits nothing from a shorter one.
    fn declared_for(
        &self,
        request: &Parts,
        segments: &mut Vec<String>,
    ) -> Result<Option<&Route>, Ambiguous> {
        let declared = self.declared.get().filter(|routes| !routes.is_empty());
        if let Some(declared) = declared.filter(|_| !self.is_explicit(request, segments)) {
            for route in declared {
                if route.matches(request, segments)? {
                    return Ok(Some(route));
                }
            }
        }
        Ok(None)
    }

    pub(crate) fn delivery(&self, request: &Parts) -> Delivery {
        self.setting(request, |route| route.delivery.as_ref())
    }

    /// Whether the messages of this kind are posted with its value. They are if it has routes, and all of them are inline.
    ///
    /// Otherwise a message could hold the lock and wait for a worker, while all workers wait for that lock.
    pub(crate) fn is_inline(&self, kind: &KindName) -> bool {
        let all = self
            .explicit
            .iter()
            .chain(self.declared.get().into_iter().flatten());
        let own = all.filter(|route| match &route.kind {
            Some(named) => named == kind,
            None => kind.unless_default().is_none() && route.delivery.is_some(),
        });
        let most_cautious = own.map(|route| route.delivery.unwrap_or_default()).min();
        most_cautious >= Some(Delivery::Inline)
    }

    pub(super) fn kind(&self, request: &Parts) -> KindName {
        self.setting(request, |route| route.kind.as_ref())
    }

    /// A setting of the most specific matching route that has it.
    fn setting<T: Clone + Default>(&self, request: &Parts, of: fn(&Route) -> Option<&T>) -> T {
        let (mut routes, mut segments) = (self.explicit.iter(), Vec::new());
        let found = routes.find_map(|route| {
            of(route).filter(|_| route.matches(request, &mut segments).unwrap_or(false))
        });
        let found = found.or_else(|| of(self.declared_for(request, &mut segments).ok()??));
        found.cloned().unwrap_or_default()
    }

    /// The place of a request's key and its deadline, each from the most specific matching route that sets it.
    pub(super) fn find(&self, request: &Parts) -> Result<(&KeyIn, Duration), Ambiguous> {
        let (mut key, mut deadline) = (None, None);
        let mut segments = Vec::new();
        for route in &self.explicit {
            if route.matches(request, &mut segments)? {
                key = key.or(route.key.as_ref());
                deadline = deadline.or(route.deadline);
            }
        }
        if let Some(route) = self.declared_for(request, &mut segments)? {
            (key, deadline) = (route.key.as_ref(), deadline.or(route.deadline));
        }
        Ok((key.unwrap_or(&self.key), deadline.unwrap_or(self.deadline)))
    }
}

impl Route {
    /// `folded` caches the leading segments of the path that have been checked, decoded and folded to one case.
    fn matches(&self, request: &Parts, folded: &mut Vec<String>) -> Result<bool, Ambiguous> {
        for (at, wanted) in self.prefix.iter().enumerate() {
            if at == folded.len() {
                let Some(segment) = path_segment(at).try_of(request)? else {
                    return Ok(false);
                };
                folded.push(fold_case(&String::from_utf8_lossy(&segment)).collect());
            }
            if wanted != ANY && !wanted.eq_ignore_ascii_case(&folded[at]) {
                return Ok(false);
            }
        }
        // Express ignores case and does not decode; Flask does the opposite.
        let mut pairs = self
            .prefix
            .iter()
            .zip(request.uri.path().split('/').skip(1));
        match pairs.find(|(wanted, sent)| *wanted != ANY && wanted != sent) {
            Some((wanted, sent)) => Err(Ambiguous::new(format!(
                "only some servers read `{sent}` in the path as `{wanted}`; spell it exactly so"
            ))),
            None => Ok(true),
        }
    }

    /// Whether it matches each path that `inner` matches.
    fn covers(&self, inner: &Self) -> bool {
        let mut pairs = self.prefix.iter().zip(&inner.prefix);
        self.prefix.len() <= inner.prefix.len()
            && pairs.all(|(own, inner)| own == ANY || own == inner)
    }

    /// Whether the prefixes are equal, or a path that matches one would be ambiguous for the other.
    fn conflicts_with(&self, other: &Self) -> bool {
        let pairs = || self.prefix.iter().zip(&other.prefix);
        let literals = || pairs().filter(|(a, b)| *a != ANY && *b != ANY);
        let overlap = literals().all(|(a, b)| a.eq_ignore_ascii_case(b));
        self.prefix == other.prefix || (overlap && literals().any(|(a, b)| a != b))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(texts: &[&str]) -> Result<Routes, String> {
        let routes = texts
            .iter()
            .map(|text| parse(text))
            .collect::<Result<_, _>>()?;
        Routes::new(routes, key::parse("cookie:s").ok(), Duration::from_secs(30))
    }

    fn find(routes: &Routes, path: &str) -> Option<String> {
        let (request, ()) = http::Request::get(path).body(()).unwrap().into_parts();
        let (key, deadline) = routes.find(&request).ok()?;
        Some(format!("{key:?} {deadline:?}"))
    }

    #[test]
    fn e21_two_keys_share_a_kind_only_if_their_routes_name_it() {
        for (key, texts, is_accepted) in [
            ("none", "/users/{key}", true),
            ("none", "/users/{key},/orders/{key}", false),
            ("none", "/users/{key},/orders/{key} kind=order", true),
            (
                "none",
                "/users/{key} kind=proxy,/me key=cookie:s kind=proxy",
                true,
            ),
            (
                "none",
                "/users/{key} kind=user,/users/*/orders/{key}",
                false,
            ),
            ("none", "/users/{key},/users/{key}/export deadline=9", true),
            ("cookie:s", "/orders/{key}", false),
            (
                "cookie:s",
                "/orders/{key} kind=proxy,/static key=none",
                true,
            ),
            (
                "path:1",
                "/carts/{key} state=inline,/orders kind=order",
                true,
            ),
        ] {
            let routes = texts.split(',').map(|text| parse(text).unwrap()).collect();
            let routes = Routes::new(routes, key::parse(key).ok(), Duration::ZERO).unwrap();
            assert_eq!(routes.check_kinds().is_ok(), is_accepted, "{key}, {texts}");
        }
    }

    #[test]
    fn the_most_specific_route_sets_the_key_and_the_deadline() {
        let mut texts = [
            "/carts key=path:1 deadline=5",
            "/carts/*/export deadline=600",
            "/carts/* deadline=6",
            "/carts/all/ key=none deadline=7",
        ];
        for _ in 0..2 {
            let routes = routes(&texts).unwrap();
            for (path, expected) in [
                ("/", "cookie:s 30s"),
                ("/cartset/ann", "cookie:s 30s"),
                ("/other/a%2Fb;c", "cookie:s 30s"),
                ("/carts/", "path:1 5s"),
                ("/carts/Ann%20B", "path:1 6s"),
                ("/carts/all", "none 7s"),
                ("/carts/ann/export/a%2Fb", "path:1 600s"),
            ] {
                assert_eq!(find(&routes, path).unwrap(), expected, "{path}");
            }
            texts.reverse();
        }
        assert_eq!(
            find(&routes(&["/ key=query:id"]).unwrap(), "//").unwrap(),
            "query:id 30s"
        );
    }

    #[test]
    fn a_pattern_names_the_key_and_a_kind_is_inherited() {
        let texts = [
            "/api/v1/carts/{key} kind=cart",
            "/api/v1/carts/*/export deadline=600",
            "/api/v1/carts/*/old kind=proxy",
        ];
        let routes = routes(&texts).unwrap();
        for (path, expected, kind) in [
            ("/api/v1/carts", "cookie:s 30s", None),
            ("/api/v1/carts/ann", "path:3 30s", Some("cart")),
            ("/api/v1/carts/ann/export", "path:3 600s", Some("cart")),
            ("/api/v1/carts/ann/old", "path:3 30s", None),
        ] {
            let (request, ()) = http::Request::get(path).body(()).unwrap().into_parts();
            assert_eq!(find(&routes, path).unwrap(), expected, "{path}");
            assert_eq!(routes.kind(&request).unless_default(), kind, "{path}");
        }
    }

    #[test]
    fn an_explicit_route_wins_and_a_declared_one_inherits_nothing() {
        let declared = routes(&[
            "/a/{key} kind=a state=inline deadline=5",
            "/a/*/b/{key}",
            "/c/{key}/d kind=c state=inline",
            "/e/{key} kind=e",
        ]);
        let routes = routes(&["/a/*/slow deadline=9", "/c key=query:id", "/e kind=f"]).unwrap();
        let request = |path| http::Request::get(path).body(()).unwrap().into_parts().0;
        assert!(routes.is_undecided(&request("/a/1/slow")) && !routes.is_undecided(&request("/c")));
        routes.declared.set(declared.unwrap().explicit).unwrap();
        for (path, expected) in [
            ("/a/1", "path:1 5s a Inline"),
            ("/a/1/slow", "path:1 9s a Inline"),
            ("/a/1/b/2", "path:3 30s proxy Url"),
            ("/c/1/d", "query:id 30s proxy Url"),
            ("/e/1", "cookie:s 30s f Url"),
            ("/other", "cookie:s 30s proxy Url"),
        ] {
            let (found, request) = (find(&routes, path).unwrap(), request(path));
            let (kind, delivery) = (routes.kind(&request), routes.delivery(&request));
            assert_eq!(format!("{found} {} {delivery:?}", kind.as_str()), expected);
        }
        assert_eq!(find(&routes, "/a/1/B/2"), None);
    }

    #[test]
    fn a_path_that_only_some_servers_match_is_ambiguous() {
        let routes = routes(&["/api/carts key=query:id"]).unwrap();
        for path in [
            "/api/CARTS",
            "/api/cart%C5%BF",
            "/%61pi/carts",
            "/api%2Fcarts",
            "/api\\carts",
            "//api/carts",
            "/api//carts",
            "/api;v=1/carts",
            "/api/./carts",
            "/other/../api/carts",
            "/api/carts/../other",
        ] {
            assert_eq!(find(&routes, path), None, "{path}");
        }
    }

    #[test]
    fn wrong_routes_are_rejected_with_the_reason() {
        for (texts, reason) in [
            (&["carts key=path:1"][..], "for example"),
            (&["/carts"], "for example"),
            (&["/carts path:1"], "unexpected `path:1`"),
            (&["/carts key=none key=none"], "unexpected"),
            (&["/carts key=body"], "json:FIELD"),
            (&["/carts deadline=soon"], "seconds"),
            (&["/carts/{user} key=none"], "* for any"),
            (&["/carts/:user key=none"], "* for any"),
            (&["/carts/{key} key=none"], "one key"),
            (&["/{key}/{key}"], "one key"),
            (&["/carts kind="], "cannot be a kind"),
            (&["/carts kind=a/b"], "cannot be a kind"),
            (&["/a//b key=none"], "segment"),
            (&["/a key=none", "/a/ deadline=1"], "merge"),
            (&["/a/* key=none", "/A/b/c key=none"], "differ in case"),
        ] {
            let error = routes(texts).err().unwrap();
            assert!(error.contains(reason), "{texts:?}: {error}");
        }
    }
}
