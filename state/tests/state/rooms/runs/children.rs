//! Rule W35: a child starts once, reports once, and ends with its parent.

use super::*;

#[test]
fn w35_a_child_goes_on_while_its_parent_is_retried() {
    simulate(async {
        let world = World::with(functions).await;
        let parent = Node {
            attempts: None,
            ..needing_value(node(1, "a").with([node(2, "b").sleeping(20_000)]))
        };
        let id = world.start_tree(&parent).await;
        sleep(10_000).await;
        world.change("a", async |mut room| room.value = 1).await;
        assert_eq!(world.result("a", &id).await.unwrap(), 3);
        assert_eq!(world.peek("b").await.1, [2]);
    });
}

#[test]
fn w35_operators_see_the_family_and_a_replay_starts_no_child_again() {
    on_both_stores(async |world| {
        let children = [
            node(2, "b").sleeping(FOREVER_MS),
            node(3, "c").sleeping(500),
        ];
        let id = world.start_tree(&node(1, "a").with(children)).await;
        sleep(10_000).await;
        let (parent, child) = (&world.jobs_in("a").await[0], &world.jobs_in("b").await[0]);
        assert_eq!((parent.open_children, &parent.sleep), (1, &None));
        assert_eq!(parent.children[0].job, child.job);
        assert_eq!(child.parent.as_ref().unwrap().job, id);
    });
}

#[test]
fn w35_the_end_of_a_child_just_before_a_suspension_wakes_the_parent() {
    let store = slow_store();
    simulate(async {
        let world = World::with(move || functions().store(store.clone())).await;
        for step_ms in (100..400).step_by(3) {
            let child = Node {
                step_ms: 200,
                ..node(2, "b")
            };
            let parent = Node {
                step_ms,
                ..node(1, "a").with([child])
            };
            assert_eq!(run(&world.client, &parent).await.unwrap(), 3);
        }
    });
}

#[test]
fn w35_a_parent_that_is_cancelled_aborted_or_deleted_aborts_all_but_its_detached_children() {
    // More than one commit aborts.
    const CHILDREN: u64 = 140;
    for how in ["cancel", "abort", "delete"] {
        simulate(async {
            let world = World::with(functions).await;
            let is_detached = true;
            let detached = Node {
                is_detached,
                ..node(0, "g").sleeping(30_000)
            };
            let keys = ["b", "c", "d", "e", "f"];
            let child = |id| node(id, keys[id as usize % 5]).sleeping(FOREVER_MS);
            let parent = node(999, "a").with((1..=CHILDREN).map(child).chain([detached]));
            let id = world.start_tree(&parent).await;
            for key in keys {
                world.until_asleep(key, CHILDREN as usize / 5).await;
            }
            world.until_asleep("g", 1).await;
            let client = &world.client;
            match how {
                "cancel" => assert!(client.cancel_job("room", "a", &id).await.unwrap()),
                "abort" => assert!(client.abort_job("room", "a", &id, "x").await.unwrap()),
                _ => world.delete("a").await,
            }
            sleep(40_000).await;
            let expected = (1..=CHILDREN).chain(UNDONE + 1..=UNDONE + CHILDREN);
            assert_eq!(world.sorted_posts(&keys).await, Vec::from_iter(expected));
            assert_eq!(world.sorted_posts(&["g"]).await, [0]);
            assert!(world.jobs_in("g").await.is_empty());
        });
    }
}

#[test]
fn w35_a_child_without_a_result_fails_its_parent_which_aborts_the_others() {
    on_both_stores(async |world| {
        let (end, timeout_ms) = (End::GiveUp, Some(2_000));
        let endless = || node(2, "b").sleeping(FOREVER_MS);
        let failing = Node {
            end,
            ..node(2, "b").sleeping(2_000)
        };
        let late = Node {
            timeout_ms,
            ..endless()
        };
        for (child, expected) in [
            (failing, "no stock"),
            (late, "it has timed out after 2s"),
            (endless(), "it was cancelled"),
            (endless(), "its entity was deleted"),
        ] {
            let sibling = node(3, "c").sleeping(FOREVER_MS);
            let id = world.start_tree(&node(1, "a").with([child, sibling])).await;
            join(world.until_asleep("b", 1), world.until_asleep("c", 1)).await;
            let child = world.jobs_in("b").await.remove(0).job;
            match expected {
                "it was cancelled" => _ = world.client.cancel_job("room", "b", &child).await,
                "its entity was deleted" => world.delete("b").await,
                _ => {}
            }
            let failure = reason(world.result("a", &id).await);
            assert_eq!(failure, format!("the child \"2\" has failed: {expected}"));
            assert_eq!(world.await_posts("c", 2).await, [3, UNDONE + 3]);
            world.delete("c").await;
        }
    });
}

#[test]
fn w35_a_queued_child_whose_entity_is_deleted_is_found_missing() {
    simulate(async {
        let world = World::with(functions).await;
        let first = (1..=MAX_RUNS as u64 + 4).map(|id| node(id, "b").sleeping(FOREVER_MS));
        world.start_tree(&node(0, "c").with(first)).await;
        world.until_asleep("b", MAX_RUNS + 4).await;
        let id = world.start_tree(&node(0, "a").with([node(99, "b")])).await;
        sleep(5_000).await;
        world.delete("b").await;
        let failure = reason(world.result("a", &id).await);
        assert!(failure.contains("no longer exists"), "{failure}");
    });
}

#[test]
fn w35_a_child_that_loses_its_race_compensates_and_can_start_anew() {
    const RACING: JobFunction<(), Vec<String>> = JobFunction::new("room", "racing");
    async fn racing(job: Job<Room>, (): ()) -> Result<Vec<String>, BoxError> {
        let (child, mut winners) = (node(2, "b").sleeping(10_000), Vec::new());
        for seconds in [2, 60] {
            let race = job.race(&format!("race-{seconds}"));
            let race = race.child(job.run("child", TREE, "b", &child));
            let winner = race.timeout(Duration::from_secs(seconds)).await?;
            winners.push(winner.map_or("nobody".to_owned(), |winner| winner.name));
        }
        Ok(winners)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(RACING, racing);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        let id = world.client.run(RACING, "a", &()).start().await.unwrap();
        sleep(8_000).await;
        let waiting = world.jobs_in("a").await.remove(0);
        assert_eq!((waiting.signal, waiting.children.len()), (None, 1));
        let winners = world.client.run_result(RACING, "a", &id, TIMEOUT).await;
        assert_eq!(winners.unwrap(), ["nobody", "child"]);
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2, 2]);
    });
}

#[test]
fn w35_a_child_loses_its_race_to_an_error_once_the_job_handles_that() {
    const RACING: JobFunction<(), ()> = JobFunction::new("room", "racing");
    async fn racing(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        let flaky = async |_| {
            sleep(2_000).await;
            effect("try");
            Err::<u64, BoxError>("declined".into())
        };
        let child = job.run("child", TREE, "b", &node(2, "b").sleeping(FOREVER_MS));
        let outcome = job.race("race").child(child).step("flaky", flaky).await;
        // The first error ends the attempt, so the race runs again with the same child.
        if EFFECTS.with_borrow(Vec::len) < 2 {
            outcome?;
        }
        let for_ever = Duration::from_millis(FOREVER_MS);
        Ok(job.sleep("pause", for_ever).await?)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(RACING, racing);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        world.client.run(RACING, "a", &()).start().await.unwrap();
        sleep(60_000).await;
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2]);
        assert_eq!(effects(3).await, ["try", "try", "it has lost its race"]);
    });
}

#[test]
fn w35_a_child_that_is_cut_off_compensates_and_one_that_is_called_again_starts_anew() {
    const TRYING: JobFunction<(), u32> = JobFunction::new("room", "trying");
    async fn trying(job: Job<Room>, (): ()) -> Result<u32, BoxError> {
        let endless = job.run("endless", TREE, "c", &node(3, "c").sleeping(FOREVER_MS));
        let beside = job.step("beside", async |_| {
            sleep(2_000).await;
            Ok::<_, BoxError>(())
        });
        tokio::select! {
            biased;
            ended = endless.into_future() => ended.map(drop)?,
            ended = beside => ended?,
        }
        let (end, mut failures) = (End::GiveUp, 0);
        for _ in 0..3 {
            let failing = job.run(
                "failing",
                TREE,
                "b",
                &Node {
                    end,
                    ..node(2, "b")
                },
            );
            failures += u32::from(failing.await.is_err());
        }
        job.sleep("pause", Duration::from_secs(10)).await?;
        Ok(failures)
    }
    simulate(async {
        let kind = || kind().function(TREE, tree).function(TRYING, trying);
        let world = World::with(move || Entities::builder().kind(kind().on_job_failed(undo))).await;
        let failures = world.client.run(TRYING, "a", &()).timeout(TIMEOUT).await;
        assert_eq!(failures.unwrap(), 3);
        assert_eq!(world.peek("b").await.1, [2, UNDONE + 2].repeat(3));
        assert_eq!(effects(4).await[0], "its parent has stopped waiting for it");
    });
}

#[test]
fn w35_a_kept_child_compensates_when_it_is_aborted() {
    on_both_stores(async |world| {
        let child = Node {
            timeout_ms: Some(10_000),
            ..needing_value(node(2, "b"))
        };
        let parent = node(1, "a").with([child, needing_value(node(3, "c"))]);
        let failure = reason(run(&world.client, &parent).await);
        assert!(failure.ends_with("timed out after 10s"), "{failure}");
        sleep(10_000).await;
        let posts = world.sorted_posts(&["b", "c"]).await;
        assert_eq!(posts, [2, 3, UNDONE + 2, UNDONE + 3]);
        let kept = world.client.failed_jobs(Some("tree"), Some("room"));
        assert!(kept.try_collect::<Vec<_>>().await.unwrap().is_empty());
    });
}

#[test]
fn w35_a_child_that_is_kept_after_its_abort_leaves_its_parent() {
    simulate(async {
        let keep = async |job: Job<Room>, _| Ok(job.keep_steps().await?);
        let kind = move || kind().function(TREE, tree).on_job_failed(keep);
        let world = World::with(move || Entities::builder().kind(kind())).await;
        let child = Node {
            timeout_ms: Some(10_000),
            ..needing_value(node(2, "b"))
        };
        world.start_tree(&node(1, "a").with([child])).await;
        sleep(30_000).await;
        for key in ["a", "b"] {
            let (kept, _) = world.client.ended_jobs_of("room", key).await.unwrap();
            assert!(kept[0].failure.ends_with("timed out after 10s"), "{kept:?}");
            assert!(kept[0].parent.is_none());
        }
    });
}

fn needing_value(own: Node) -> Node {
    let (end, attempts, step_ms) = (End::NeedsValue, Some(1), 3_000);
    Node {
        end,
        attempts,
        step_ms,
        ..own
    }
}

#[test]
fn w35_a_child_that_a_restored_parent_starts_again_has_the_same_ids() {
    const PARENT: JobFunction<(), ()> = JobFunction::new("room", "parent");
    const CHILD: JobFunction<(), ()> = JobFunction::new("room", "child");
    async fn parent(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        job.step("first", async |_| Ok::<_, BoxError>(())).await?;
        job.sleep("pause", Duration::from_secs(60)).await?;
        // The child gives up, so each call starts it anew.
        for _ in 0..2 {
            _ = job.run("child", CHILD, "b", &()).await;
        }
        Ok(())
    }
    async fn child(job: Job<Room>, (): ()) -> Result<(), BoxError> {
        job.step("send", async |id| outside(id, ()).await).await?;
        Err(GiveUp::new("no stock").into())
    }
    simulate(async {
        let kind = || kind().function(PARENT, parent).function(CHILD, child);
        let world = World::with(move || Entities::builder().kind(kind())).await;
        world.client.run(PARENT, "a", &()).start().await.unwrap();
        world.until_asleep("a", 1).await;
        let backup = world.back_up().await;
        sleep(60_000).await;
        effects(2).await;
        world.restore(&backup, IfNotEmpty::Replace).await.unwrap();
        let ids = effects(3).await;
        assert!(ids[0] == ids[2] && ids[0] != ids[1], "{ids:?}");
    });
}

#[test]
fn w35_a_kept_child_keeps_its_parent_waiting_and_its_retry_starts_only_the_aborted_children_again()
{
    on_both_stores(async |world| {
        let kept = node(2, "b").with([node(3, "c"), node(4, "d").sleeping(20_000)]);
        let parent = node(1, "a").with([needing_value(kept)]);
        let id = world.start_tree(&parent).await;
        sleep(100_000).await;
        let child = world.jobs_in("a").await.remove(0).children.remove(0).job;
        assert!(world.jobs_in("b").await.is_empty());
        let (kept, _) = world.client.ended_jobs_of("room", "b").await.unwrap();
        assert_eq!(kept[0].parent.as_ref().unwrap().job, id);
        world.change("b", async |mut room| room.value = 1).await;
        assert!(world.client.retry_job("room", "b", &child).await.unwrap());
        assert_eq!(world.result("a", &id).await.unwrap(), 10);
        let posts = world.sorted_posts(&["a", "b", "c", "d"]).await;
        assert_eq!(posts, [1, 2, 3, 4, 4, UNDONE + 4]);
    });
}

/// A tree of three levels on four entities, whose shape and times follow from the seed.
fn generated(next_id: &mut u64, depth: u32) -> Node {
    let draw = |below: u64| Environment::current().next_seed() % below;
    *next_id += 1;
    let own = Node {
        step_ms: draw(1_500),
        sleep_ms: draw(2) * draw(3_000),
        ..node(*next_id, ["a", "b", "c", "d"][draw(4) as usize])
    };
    let count = if depth == 0 { 0 } else { 1 + draw(4) };
    own.with(Vec::from_iter(
        (0..count).map(|_| generated(next_id, depth - 1)),
    ))
}

#[test]
fn w35_each_child_runs_once_and_reports_once_while_nodes_crash() {
    let store = slow_store();
    simulate(async {
        let mut world = World::with(move || functions().store(store.clone())).await;
        let (mut next_id, mut roots) = (0, Vec::new());
        for round in 0..6 {
            let root = generated(&mut next_id, 2);
            roots.push((world.start_tree(&root).await, root));
            sleep(Environment::current().next_seed() % 2_000).await;
            world.stop(1 + round % 3).await;
            world.start(1 + round % 3).await;
            world.settle().await;
        }
        let client = &world.client;
        let results =
            (roots.iter()).map(|(id, root)| client.run_result(TREE, root.key.clone(), id, TIMEOUT));
        for (sum, (_, root)) in join_all(results).await.into_iter().zip(&roots) {
            assert_eq!(sum.unwrap(), root.ids().iter().sum::<u64>());
        }
        let posts = world.sorted_posts(&["a", "b", "c", "d"]).await;
        assert_eq!(posts, Vec::from_iter(1..=next_id));
    });
}
