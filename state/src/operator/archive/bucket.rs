//! Where the objects of an archive are kept.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use funk::runtime::Environment;
use funk::transport::BoxFuture;

use super::MAX_OBJECT_BYTES;

/// Stores objects under names of the form `FOLDER/NAME`. What a method has reported must be durable, and visible to every later request.
///
/// The kind of an error decides whether the request is retried. [`ResourceBusy`](ErrorKind::ResourceBusy) stands for throttling, and is
/// always retried. A timeout, an interruption or a failed connection is retried once the bucket has responded to any request.
pub trait Bucket: Send + Sync + 'static {
    /// Creates an object atomically, unless one has that name. Returns whether it did.
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<bool>>;

    /// Returns `None` if there is no such object. Fails with [`ErrorKind::FileTooLarge`] rather than read more than [`MAX_OBJECT_BYTES`].
    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>>;

    /// Returns the names in a range, in order. Both ends have the same folder. The start itself may be left out.
    fn list(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Vec<String>>>;

    /// Returns the first name that [`list`](Self::list) would return. Implement it if that takes fewer requests.
    fn first(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Option<String>>> {
        Box::pin(async move { Ok(self.list(names).await?.into_iter().next()) })
    }

    /// Deletes those of the objects that exist.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>>;
}

/// A bucket in a file system that has hard links. Only their owner can read the folders and files that it creates.
#[derive(Clone, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// The folder is created with its first object.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        Box::pin(async move {
            let root = std::path::absolute(&self.0)?;
            let located = |error: io::Error| {
                let advice = match error.kind() {
                    ErrorKind::PermissionDenied => {
                        "; an archive is private to the user that has written it, and its file system needs hard links"
                    }
                    _ => "",
                };
                let text = format!("{}: {error}{advice}", self.0.display());
                io::Error::new(error.kind(), text)
            };
            blocking(move || job(&root)).await?.map_err(located)
        })
    }
}

pub(super) async fn blocking<T: Send + 'static>(
    job: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let result = Environment::current().blocking(job).await;
    result.ok_or_else(|| io::Error::other("the program is stopping"))
}

fn unless<T>(kind: ErrorKind, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == kind => Ok(None),
        result => result.map(Some),
    }
}

fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent() {
        Some(parent) if cfg!(unix) => File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

/// Root may take an archive over, and must not lock the folder's owner out. For any other user this changes nothing.
#[cfg_attr(not(unix), allow(unused_variables))]
fn inherit_owner(file: &File, path: &Path) {
    #[cfg(unix)]
    if let Some(Ok(parent)) = path.parent().map(fs::metadata) {
        use std::os::unix::fs::{MetadataExt, fchown};
        _ = fchown(file, Some(parent.uid()).filter(|uid| *uid != 0), None);
    }
}

fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path.parent().filter(|parent| !parent.exists()) else {
        return Ok(());
    };
    create_parents(parent)?;
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder.recursive(true).create(parent)?;
    if let Ok(folder) = File::open(parent) {
        inherit_owner(&folder, parent);
    }
    sync_parent(parent)
}

fn read_bounded(path: &Path) -> io::Result<Bytes> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    if length > MAX_OBJECT_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }
    let mut content = Vec::with_capacity(length as usize);
    // A device has no length, and may have no end.
    file.take(length).read_to_end(&mut content)?;
    Ok(content.into())
}

impl Bucket for Folder {
    fn create<'a>(&'a self, name: &'a str, content: Bytes) -> BoxFuture<'a, io::Result<bool>> {
        let (name, random) = (name.to_owned(), Environment::current().next_seed());
        self.run(move |root| {
            let path = root.join(name);
            // If a crash leaves it behind, it is pruned with its neighbours.
            let partial = path.with_added_extension(format!("{random:x}.partial"));
            create_parents(&path)?;
            let mut options = File::options();
            #[cfg(unix)]
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
            let mut file = options.write(true).create_new(true).open(&partial)?;
            inherit_owner(&file, &path);
            let written = file.write_all(&content).and_then(|()| file.sync_all());
            // A rename would replace an existing file.
            let linked = written.and_then(|()| fs::hard_link(&partial, &path));
            _ = fs::remove_file(partial);
            sync_parent(&path)?;
            Ok(unless(ErrorKind::AlreadyExists, linked)?.is_some())
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> BoxFuture<'a, io::Result<Option<Bytes>>> {
        let name = name.to_owned();
        self.run(|root| unless(ErrorKind::NotFound, read_bounded(&root.join(name))))
    }

    fn list(&self, names: Range<String>) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.run(move |root| {
            let (folder, _) = names.start.split_once('/').unwrap_or_default();
            let entries = unless(ErrorKind::NotFound, root.join(folder).read_dir())?;
            let mut found = Vec::new();
            for entry in entries.into_iter().flatten() {
                let name = format!("{folder}/{}", entry?.file_name().display());
                found.extend(names.contains(&name).then_some(name));
            }
            found.sort_unstable();
            Ok(found)
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        self.run(move |root| {
            for name in &names {
                unless(ErrorKind::NotFound, fs::remove_file(root.join(name)))?;
            }
            let last = names.last().map(|name| root.join(name));
            last.map_or(Ok(()), |path| sync_parent(&path))
        })
    }
}
