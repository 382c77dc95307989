//! Each rule of the protocol as a script on real engines, or on what their log applies to and is kept by; deliberate faults are
//! tried on them. Most rules about the raft configuration (M0 to M3) and about values (P2, the epochs) are tested where they
//! are decided, in the library.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::invariants::{Verdict, Violation};

mod adaptive;
mod bootstrap;
mod durable;
mod eligible;
mod harness;
mod leases;
mod leaving;
mod log;
mod membership;
mod orders;
mod serving;
mod standstill;
mod steps;

/// A script.
#[derive(Clone, Copy, Debug)]
pub struct Rule {
    /// Its name: the rule, and what is shown of it.
    pub name: &'static str,
    script: fn(),
}

impl Rule {
    /// Plays it. Whatever does not hold panics in it.
    pub fn play(&self) -> Verdict {
        let played = catch_unwind(AssertUnwindSafe(self.script));
        played.map_err(|panic| Violation::new(self.name, crate::panic_text(panic.as_ref())))
    }
}

/// Lists the scripts of each file, and makes a test of each.
macro_rules! rules {
    ($($file:ident: $($name:ident),+;)+) => {
        /// All of them.
        pub const ALL: &[Rule] = &[
            $($(Rule { name: stringify!($name), script: $file::$name },)+)+
        ];

        #[cfg(test)]
        mod tests {
            $($(
                #[test]
                fn $name() {
                    super::$file::$name();
                }
            )+)+
        }
    };
}

rules! {
    bootstrap: b1_a_candidate_is_promised_to_one_set_at_a_time,
        b3_a_leader_of_what_came_to_nothing_leads_the_next_cluster,
        b3_the_log_of_an_elected_founder_gives_way_when_its_voters_are_gone,
        b3_a_provisional_log_of_an_announced_cluster_is_kept,
        b5_a_founder_without_memory_finds_its_former_cluster,
        m5_a_founder_that_leaves_before_its_election_waits_for_no_leader;
    durable: checksums_are_compared,
        directories_are_synchronised,
        snapshots_hold_the_configuration;
    orders: m14_a_pinned_shard_goes_to_its_node_and_comes_back_to_it,
        m14_frozen_shards_move_only_if_their_owner_goes,
        m16_shards_move_for_a_load_that_is_worth_it_and_for_no_other;
    eligible: m9_a_cordoned_node_keeps_what_it_has_and_gets_nothing,
        m9_a_cordoned_node_that_dies_keeps_nothing,
        m9_a_drained_node_loses_all_at_once_and_stays_a_member,
        m9_cordons_outlive_leaders_and_runs,
        m9_what_all_are_kept_from_stays_where_it_is,
        m9_a_cordon_ends_with_its_node,
        m10_a_node_that_is_not_ready_for_long_loses_its_shards_until_it_is,
        m10_if_nobody_is_ready_shards_stay_served,
        m12_an_unready_node_gets_shards_if_no_owner_is_left,
        m10a_a_node_that_was_never_ready_gets_no_shards_even_if_no_other_is_ready,
        m10a_a_cluster_that_starts_unready_has_no_map_until_a_node_is_ready,
        m11_a_node_that_came_and_went_too_often_waits_longer_and_longer,
        m11_who_is_needed_does_not_wait;
    leases: l0_a_clock_jump_ends_every_lease,
        l1_a_grant_is_refused_from_an_older_term_for_another_run_and_for_a_stamp_not_taken_yet,
        l1_a_grant_counts_once_its_map_is_applied,
        l1_a_new_leader_keeps_what_it_was_granted_for_b_at_most,
        l1_a_grant_that_waits_for_its_map_does_not_outlast_an_election,
        l1_a_new_ready_leader_pings_at_once,
        l2_a_silent_node_is_excused_once_its_lease_has_lapsed_on_any_clock,
        l3_without_a_quorum_nothing_is_granted_and_the_leader_serves_nothing,
        l3_q_is_what_raft_says_of_this_term_only,
        l4_a_new_leader_takes_every_node_for_leased_and_its_predecessor_for_serving_itself,
        l1_a_lease_is_as_long_as_the_leader_says,
        l4_a_new_leader_waits_for_the_longer_leases_of_its_predecessors,
        l4_once_longer_leases_have_lapsed_later_leaders_do_not_wait_for_them,
        l4_leases_are_outlived_only_by_the_word_of_the_term_in_which_it_is_written,
        l5_a_run_is_gone_when_a_newer_one_of_its_node_answers,
        l5_a_node_that_lags_is_excused_and_gets_no_grant_before_the_map_without_it_is_in_force,
        l5_a_node_that_answers_again_before_it_is_excused_keeps_its_lease,
        l5a_an_owner_that_responds_before_its_lease_expires_keeps_its_shards,
        l6_a_leader_without_a_quorum_stops_acting,
        l6a_a_leader_continues_when_a_failed_candidate_responds;
    adaptive: l7_longer_leases_stand_in_the_log_before_they_are_granted,
        l7_once_long_leases_have_lapsed_the_log_says_less,
        l7_a_leader_with_very_short_leases_can_slow_down,
        l7_all_follow_the_leader_and_become_faster_again,
        l7_a_slow_disk_counts_only_if_a_majority_needs_it,
        l7_a_node_with_a_slow_disk_has_longer_to_apply_a_proposal,
        l7a_after_one_pause_the_next_ones_expire_no_lease,
        l7a_a_successor_learns_from_the_pause_of_its_predecessor,
        l7a_the_scale_returns_slowly_and_ignores_an_outage;
    leaving: m13_when_all_leave_each_puts_its_shards_down_and_the_leader_goes_last,
        m13_nobody_goes_before_all_have_put_their_shards_down,
        m13_nodes_that_are_told_one_after_the_other_go_together,
        m13_a_leader_that_dies_meanwhile_is_replaced,
        m13_who_stays_takes_everything_and_the_group,
        m13_one_that_stands_still_for_a_moment_stays,
        s7_without_a_quorum_shards_are_put_down_when_the_lease_has_lapsed,
        s7_a_node_whose_time_is_up_puts_its_shards_down_and_goes;
    log: p1_a_leader_does_nothing_before_it_has_applied_its_own_entry,
        p1_a_commit_decided_in_another_term_is_void,
        p2_a_proposal_that_is_not_the_latest_cannot_come_into_force,
        p2_new_triggers_wait_while_a_proposal_is_pending,
        p3_a_snapshot_closes_what_its_pending_proposal_takes,
        p4_a_node_that_does_not_drain_delays_only_its_own_shards_and_is_asked_again,
        p4_a_pin_ends_when_its_owner_is_gone,
        p4_a_node_that_holds_on_to_what_it_lost_long_ago_does_not_hold_up_the_others,
        p2_the_last_acknowledgement_is_acted_on_at_once_however_many_came_before,
        p5_a_new_leader_supersedes_what_it_finds_pending,
        i3_an_entry_under_an_older_token_has_no_effect,
        v1_the_version_rises_once_every_member_and_owner_speaks_it;
    membership: m1_a_refused_change_is_asked_for_again_but_not_at_once,
        m2_a_voter_that_leaves_stays_where_the_others_alone_would_be_no_quorum,
        m4_deaths_within_the_settling_time_become_one_map,
        m5_one_of_three_is_drained_and_dismissed_with_its_vote,
        m5_one_of_four_is_drained_removed_and_dismissed,
        m5_a_leader_that_leaves_gives_its_shards_away_and_then_leadership,
        m5_the_last_node_may_leave_alone;
    serving: s1_s2_what_a_proposal_takes_is_closed_at_once_and_acknowledged_when_it_has_drained,
        s1_what_a_void_proposal_took_comes_back_through_acquire,
        s2_no_ack_while_what_an_earlier_step_took_is_draining,
        s3_what_was_taken_while_acquire_ran_is_not_opened,
        s3_acquire_waits_until_the_same_shard_is_released,
        s4_nothing_is_served_past_the_lease,
        s5_a_restarted_node_serves_nothing_until_a_map_names_its_new_run,
        s6_a_lease_after_a_lapse_is_another_one,
        s8_what_a_node_gains_waits_until_its_application_has_caught_up,
        unmoved_shards_never_pause,
        a_leader_that_raft_hears_is_not_given_up_for_a_doubt_of_gossip;
    standstill: who_is_gone_is_said_when_no_leader_can_be_elected,
        a_node_that_finds_nobody_names_the_addresses_that_it_has_tried;
    steps: without_a_budget_all_move_at_once,
        m8_a_join_moves_so_many_shards_at_a_time,
        m8_the_next_step_waits_until_what_moved_is_served,
        m8_a_hook_that_never_ends_does_not_hold_up_the_others_for_ever,
        m8_what_must_move_is_not_held_back,
        m8_a_death_in_the_middle_of_a_change_in_steps,
        m8_a_new_leader_goes_on_with_the_steps,
        the_load_follows_the_capacities_that_gossip_tells,
        weights_come_with_the_next_map_and_stay;
}
