//! What a program tells a simulation. Without the feature `simulation` these functions are empty.

/// Marks a dangerous moment, such as between two calls to outside services. Some seeds of a simulation crash or pause the node exactly
/// here, or move its shards. It does nothing in production.
///
/// ```
/// # async fn charge() {}
/// # async fn send_receipt() {}
/// # async fn pay() {
/// charge().await;
/// funk_cluster::moment("charged").await;
/// send_receipt().await;
/// # }
/// ```
#[inline(always)]
#[cfg_attr(not(feature = "simulation"), allow(unused_variables))]
pub async fn moment(name: &str) {
    #[cfg(feature = "simulation")]
    funk_sim::runner::moment(name).await;
}

/// Asserts that `condition` is true at least once, in at least one seed of a simulation test. It does nothing in production.
///
/// Calls with the same name count together. A call that is never reached asserts nothing. So to require that a branch runs, pass `true`
/// there and `false` in the test.
#[inline(always)]
#[cfg_attr(not(feature = "simulation"), allow(unused_variables))]
pub fn sometimes(name: &str, condition: bool) {
    #[cfg(feature = "simulation")]
    funk_sim::runner::sometimes(name, condition);
}
