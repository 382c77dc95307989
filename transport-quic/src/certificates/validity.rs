//! The validity periods of certificates, and warnings about their expiry.

use std::time::Duration;

use funk::transport::PeerKind;
use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{ASN1Time, FromDer, X509Certificate};

use crate::certificates::holder::Holder;
use crate::certificates::names::{DnsSuffixes, NameMapping};

/// Warnings begin when a third of the lifetime is left.
const WARNED_PART: i64 = 3;
/// The longest and the shortest interval between two warnings about one certificate.
const DAY: Duration = Duration::from_secs(86_400);
const MINUTE: Duration = Duration::from_secs(60);
/// The interval once it has expired.
const HOUR: Duration = Duration::from_secs(3_600);
/// Most characters shown of an untrusted name.
const MAX_SHOWN: usize = 100;

/// A certificate's validity period, its subject, and how to renew it.
#[derive(Clone, Debug)]
pub(crate) struct ValidityPeriod {
    whose: String,
    renewal: String,
    from: ASN1Time,
    until: ASN1Time,
}

impl ValidityPeriod {
    /// That of a node's or client's certificate, or of an authority's. `None`: it cannot be read.
    pub(crate) fn of(certificate: &CertificateDer<'_>, mapping: &dyn NameMapping) -> Option<Self> {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        let (whose, renewal) = match Holder::of(certificate, mapping) {
            Ok(holder) => (holder.to_string(), renewal(&holder, mapping)),
            Err(_) => (
                format!("the authority `{}`", common_name(parsed.subject())),
                "replace the authority, as `docs/operating/certificates.md` says".to_owned(),
            ),
        };
        Some(Self {
            whose,
            renewal,
            from: parsed.validity().not_before,
            until: parsed.validity().not_after,
        })
    }

    /// Why it is not valid at this time (seconds since 1970), and what to do.
    pub(crate) fn wrong_at(&self, now: i64) -> Option<String> {
        let Self { whose, renewal, .. } = self;
        if now > self.until.timestamp() {
            let until = shown(self.until);
            return Some(format!(
                "the certificate of {whose} expired on {until}; {renewal}"
            ));
        }
        (now < self.from.timestamp()).then(|| {
            let from = shown(self.from);
            format!(
                "the certificate of {whose} is valid from {from} on; compare the clocks of the machines, or {renewal}"
            )
        })
    }

    /// The warning, if the certificate expires soon or has expired.
    pub(crate) fn warning_at(&self, now: i64) -> Option<String> {
        let Self { whose, renewal, .. } = self;
        let (from, until) = (self.from.timestamp(), self.until.timestamp());
        if now > until {
            return self.wrong_at(now);
        }
        (until - now <= (until - from) / WARNED_PART).then(|| {
            let until = shown(self.until);
            format!("the certificate of {whose} expires on {until}; {renewal}")
        })
    }

    /// The interval until the next warning: a day, and less near the expiry.
    pub(crate) fn warning_interval_at(&self, now: i64) -> Duration {
        match u64::try_from(self.until.timestamp() - now) {
            Ok(left) => Duration::from_secs(left / 2).clamp(MINUTE, DAY),
            Err(_) => HOUR,
        }
    }

    pub(crate) fn until(&self) -> ASN1Time {
        self.until
    }

    /// The last second in which it was or will be valid, at most now.
    pub(crate) fn last_moment(&self) -> UnixTime {
        let until = u64::try_from(self.until.timestamp()).unwrap_or(0);
        let until = UnixTime::since_unix_epoch(Duration::from_secs(until));
        until.min(UnixTime::now())
    }
}

/// How to get another certificate for the same name. `funk ca` issues those that are named as it does.
fn renewal(holder: &Holder, mapping: &dyn NameMapping) -> String {
    let issued = holder.single().filter(|name| {
        let dns_name = DnsSuffixes::default().dns_name(name);
        mapping.peer_name(&dns_name).as_ref() == Some(name)
    });
    let Some(name) = issued else {
        return "issue a new one".to_owned();
    };
    let client = match name.kind() {
        PeerKind::Node => "",
        PeerKind::Client if holder.may_operate() => " --operator",
        PeerKind::Client => " --client",
    };
    format!(
        "issue a new one with `funk ca issue DIR {}{client} --force`",
        name.name()
    )
}

/// The common name in a subject or issuer, fit for a log.
pub(crate) fn common_name(name: &x509_parser::x509::X509Name<'_>) -> String {
    let common = name.iter_common_name().next();
    let common = common.and_then(|name| name.as_str().ok());
    let whole = common.map_or_else(|| name.to_string(), str::to_owned);
    whole.escape_debug().take(MAX_SHOWN).collect()
}

/// To the minute: some certificates are valid for hours.
fn shown(time: ASN1Time) -> String {
    let time = time.to_datetime();
    format!(
        "{} {:02}:{:02} UTC",
        time.date(),
        time.hour(),
        time.minute()
    )
}

#[cfg(test)]
mod tests {
    use funk::NodeId;

    use super::*;
    use crate::{Authority, PeerName, Validity};

    const DAY_SECONDS: i64 = 86_400;
    /// 2026-01-01.
    const BEGIN: i64 = 1_767_225_600;

    /// That of a certificate for the first 90 days of 2026.
    fn period(name: PeerName) -> ValidityPeriod {
        let authority = Authority::new().unwrap();
        let validity = Validity::days((2026, 1, 1), (2026, 4, 1));
        let issued = authority.issue(&name, validity).unwrap();
        let source = crate::certificates::pem::Source::new("", &issued.certificate_pem);
        let certificate = source.certificates().unwrap().remove(0);
        ValidityPeriod::of(&certificate, &DnsSuffixes::default()).unwrap()
    }

    fn n1() -> NodeId {
        NodeId::new("n1").unwrap()
    }

    #[test]
    fn warnings_begin_a_third_of_the_lifetime_before_the_end() {
        let period = period(PeerName::Node(n1()));
        let at = |day: i64| BEGIN + day * DAY_SECONDS;
        assert_eq!(period.warning_at(at(60) - 1), None);
        let ends = "the certificate of node `n1` expires on 2026-04-01 00:00 UTC; \
                    issue a new one with `funk ca issue DIR n1 --force`";
        assert_eq!(period.warning_at(at(60)).as_deref(), Some(ends));
        assert_eq!(period.warning_at(at(90)).as_deref(), Some(ends));
        let ended = ends.replace("expires", "expired");
        assert_eq!(period.warning_at(at(90) + 1), Some(ended.clone()));
        assert_eq!(period.wrong_at(at(90) + 1), Some(ended));
        assert_eq!(period.wrong_at(at(90)), None);
        assert_eq!(period.wrong_at(at(0)), None);
        let early = period.wrong_at(at(0) - 1).unwrap();
        assert!(
            early.contains("node `n1` is valid from 2026-01-01 00:00 UTC on"),
            "{early}"
        );
        assert_eq!(period.warning_at(at(0) - 1), None);
    }

    #[test]
    fn warnings_come_daily_and_more_often_near_the_end() {
        let period = period(PeerName::Client(n1()));
        let end = BEGIN + 90 * DAY_SECONDS;
        assert_eq!(period.warning_interval_at(end - 30 * DAY_SECONDS), DAY);
        assert_eq!(period.warning_interval_at(end - DAY_SECONDS), DAY / 2);
        assert_eq!(period.warning_interval_at(end - 1), MINUTE);
        assert_eq!(period.warning_interval_at(end + 1), HOUR);
        let warning = period.warning_at(end).unwrap();
        assert!(
            warning.contains("client `n1`") && warning.contains("n1 --client --force`"),
            "{warning}"
        );
    }
}
