//! Rule A9: buckets that fail, and archives that are incomplete.

use funk_state::internal::archive::{Folder, MAX_OBJECT_BYTES};

use super::*;

#[test]
fn a9_readers_and_archivers_outlast_two_minutes_of_throttling() {
    simulate(async {
        let (mut world, bucket) = (World::with_feed().await, Memory::default());
        let archiver = bucket.start(&world).await;
        let time_ms = world.increment("a").await;
        bucket.catch_up().await;

        bucket.lock().failure = Some(ErrorKind::ResourceBusy);
        sleep(5_000).await;
        assert!(format!("{:?}", bucket.lock().events).contains("waiting for"));
        bucket.lock().failure = None;
        bucket.catch_up().await;
        archiver.abort();
        world.stop_all().await;

        let reports = Arc::new(Mutex::new(Vec::new()));
        let shared = reports.clone();
        let archive = bucket.archive();
        let archive = archive.on_wait(move |text| shared.lock().unwrap().push(text));
        bucket.lock().failure = Some(ErrorKind::ResourceBusy);
        let recover = async {
            sleep(120_000).await;
            bucket.lock().failure = None;
        };
        let read = join(archive.verify(drop), bucket.value("a", time_ms));
        let ((report, value), ()) = join(read, recover).await;
        assert!(report.unwrap().damaged.is_empty());
        assert_eq!(value.unwrap(), 1);
        assert!((8..=13).contains(&reports.lock().unwrap().len()));
    });
}

#[test]
fn a9_only_a_transient_error_of_a_bucket_that_has_responded_is_retried() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(Environment::simulated(0, 1.0, ms(0)).scope(async {
        let bucket = Memory::default();
        let archive = bucket.archive();
        let attempts = async |failure| {
            bucket.lock().failure = Some(failure);
            bucket.lock().requests = 0;
            assert!(archive.windows().await.is_err());
            bucket.lock().requests
        };
        assert_eq!(attempts(ErrorKind::ConnectionRefused).await, 1);
        bucket.lock().failure = None;
        archive.windows().await.unwrap();
        assert_eq!(attempts(ErrorKind::PermissionDenied).await, 1);
        assert!((150..320).contains(&attempts(ErrorKind::ConnectionRefused).await));
    }));
}

#[test]
fn a9_an_incomplete_copy_is_diagnosed_in_few_requests() {
    simulate(async {
        let (mut world, bucket) = (World::with_feed().await, Memory::default());
        world.increment("a").await;
        bucket.start(&world).await.abort();
        world.stop_all().await;
        let archive = bucket.archive();
        let moment = archive.find(None).await.unwrap();
        let last = bucket.lock().objects.keys().next_back().unwrap()[9..].parse::<u64>();
        let last = last.unwrap();
        let name = format!("bases/000001296000-1296000-1-{}-7", now_ms() + 1_000_000);
        bucket.lock().objects.insert(name, Bytes::new());
        bucket.lock().requests = 0;

        let overview = archive.overview().await.unwrap();
        assert_eq!(overview.windows[0].until_ms, moment.time_ms());
        let damage = overview.damage.unwrap();
        assert_eq!(damage.object, format!("segments/{:012}", last + 1));
        assert_eq!(damage.following, 1_296_000 - last - 1);
        assert!(archive.find(None).await.is_err());
        assert_eq!(archive.verify(drop).await.unwrap().damaged[0], damage);
        assert!(bucket.lock().requests < 100);

        let objects = |keep: fn(&str) -> bool| bucket.lock().objects.retain(|name, _| keep(name));
        objects(|name| !name.starts_with("parts/"));
        bucket.lock().requests = 0;
        let (output, temporary) = (Vec::new(), Cursor::new(Vec::new()));
        let written = archive.write_backup(&moment, output, Compression::None, temporary, drop);
        assert!(matches!(written.await, Err(ArchiveError::Damaged(_))));
        assert_eq!(bucket.lock().requests, 1);
    });
}

#[tokio::test]
async fn a_folder_does_not_read_an_object_that_is_too_large() {
    let root = std::env::temp_dir().join(format!("funk-large-object-{}", std::process::id()));
    let name = "bases/000000000002-2-1-5-7";
    let folder = Folder::new(&root);
    assert!(folder.create(name, Bytes::new()).await.unwrap());
    let file = std::fs::File::options().write(true).open(root.join(name));
    file.unwrap().set_len(MAX_OBJECT_BYTES + 1).unwrap();
    let report = Archive::new(folder).verify(drop).await.unwrap();
    std::fs::remove_dir_all(root).unwrap();
    let damage = report.damaged.last().unwrap();
    assert!(damage.object == name && damage.problem.contains("larger"));
}
