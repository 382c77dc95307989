//! [`Acceptance`]: whether a job has taken a signal.

/// Whether a job has accepted a signal or an event. One that it has refused is stored nowhere, so its sender must deal with it.
///
/// ```
/// # async fn paid(mut order: funk_state::Entity<Vec<u32>>, payment: u32) -> Result<(), funk_state::Error> {
/// if !order.signal_job("checkout", "paid", &payment).await?.is_accepted() {
///     order.push(payment); // It is to be refunded.
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use = "a job may refuse a signal, which is then lost; check `is_accepted()`"]
pub struct Acceptance(pub(crate) bool);

impl Acceptance {
    /// Whether the job will read the signal, or else leave it [unread](crate::Kind::on_unread).
    #[must_use]
    pub fn is_accepted(self) -> bool {
        self.0
    }
}
