//! Whose tables a cluster uses in a real PostgreSQL (rule O2), and its first start there.

use funk_harness::fleet::Fleet;

use super::operations::{Proxy, Site};

#[test]
fn o2_staging_gets_the_tables_of_production_only_on_request() {
    let Some(site) = Site::new("second-cluster") else {
        return;
    };
    let url = site.postgres.url();
    let owned = format!("{url} --state-owner production");
    site.sql("CREATE SCHEMA staging");
    let production = site.proxy("production", &owned);
    assert_eq!(production.add("a"), "1");
    let by_path = format!("{url}?options=-csearch_path%3Dstaging,public");
    site.proxy("by-path", &by_path)
        .rejects("Add schema=staging");
    let staging = site.proxy("staging", &url);
    staging.rejects("another cluster is using this database");
    assert_eq!(production.add("b"), "2");
    production.stop();
    staging.rejects("funk state use-store");

    // Another name is another data directory, and so a new cluster.
    let successor = site.proxy("successor", &owned);
    assert_eq!(successor.add("c"), "3");
    successor.stop();
    assert_eq!(
        site.sql(r"SELECT count(*) FROM funk_state WHERE shard = 1048576 AND substr(key, 1, 2) = '\xff01'"),
        "0",
        "leases are left"
    );
    site.state(&staging, &["use-store"]).succeeds();
    assert_eq!(staging.add("d"), "4");
}

#[test]
fn a_first_start_raises_no_alarm() {
    let Some(site) = Site::new("first-start") else {
        return;
    };
    site.sql("CREATE SCHEMA one; CREATE SCHEMA three");
    let url = site.postgres.url();
    let alone = site.proxy("alone", &format!("{url}?schema=one"));
    let fleet = Fleet::new(&site.scratch, 3, None).founders(3).durable(64);
    let together = [0, 1, 2].map(|at| {
        let flags = fleet.flags(at);
        let flags = format!("{flags} --state {url}?options=-csearch_path%3Dthree");
        let (node, http) = site.program.proxy(&site.scratch, &[], &flags);
        Proxy(node, http)
    });
    for proxy in together.iter().chain([&alone]) {
        assert_eq!(proxy.add("a"), "1");
        let log = proxy.0.log();
        for alarm in ["PostgreSQL: ", "entities are not served"] {
            assert!(!log.contains(alarm), "{log}");
        }
    }
}
