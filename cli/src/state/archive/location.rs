//! The URL of an archive.

use std::path::PathBuf;

use funk_state::internal::archive::{Archive, Folder};
use percent_encoding::percent_decode_str;

use crate::failure::Failure;
use crate::output::errln;

#[derive(Clone, PartialEq, Debug)]
enum Location {
    Folder(PathBuf),
    /// A bucket and a prefix.
    S3(String, String),
}

/// The argument parser must not check the URL, because its errors would repeat a password.
pub(in crate::state) fn open(url: &str) -> Result<Archive, Failure> {
    let archive = Location::parse(url)
        .map_err(Failure::bad_arguments)?
        .open()?;
    Ok(archive.on_wait(|text| errln!("funk state: {text}")))
}

/// The library does not know the URL, so the commands in its errors have a placeholder.
pub(in crate::state) fn name_in(mut failure: Failure, url: &str) -> Failure {
    for words in [
        &["state", "archive"][..],
        &["state", "restore", "--archive"],
    ] {
        let placeholder = format!("funk {} URL --", words.join(" "));
        let named = crate::hints::command(&[words, &[url]].concat(), &[]) + " --";
        failure.message = failure.message.replace(&placeholder, &named);
    }
    failure
}

impl Location {
    fn parse(url: &str) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").unwrap_or_default();
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_bucket = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
        match (scheme, host, percent_decode_str(path).decode_utf8()) {
            ("file", "" | "localhost", Ok(path)) if !path.is_empty() => {
                Ok(Self::Folder(format!("/{path}").into()))
            }
            ("s3", ..) if !host.is_empty() && host.chars().all(is_bucket) && !path.contains('?') => {
                Ok(Self::S3(host.to_owned(), path.to_owned()))
            }
            _ => Err("the archive's URL is invalid: write s3://BUCKET/PREFIX or file:///ABSOLUTE/PATH; keys and the endpoint go into the variables AWS_*".to_owned()),
        }
    }

    fn open(&self) -> Result<Archive, Failure> {
        match self {
            Self::Folder(path) => Ok(Archive::new(Folder::new(path))),
            #[cfg(feature = "s3")]
            Self::S3(bucket, prefix) => super::s3::S3::open(bucket, prefix)
                .map(Archive::new)
                .map_err(Failure::bad_arguments),
            #[cfg(not(feature = "s3"))]
            Self::S3(..) => Err(Failure::bad_arguments(
                "this program was built without S3; build it with `--features s3`, or use file:///PATH",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_names_a_folder_or_a_bucket_and_nothing_else() {
        let folder = Location::Folder("/a b/c".into());
        assert_eq!(Location::parse("file:///a%20b/c"), Ok(folder));
        let bucket = Location::S3("b".into(), "x/y".into());
        assert_eq!(Location::parse("s3://b/x/y"), Ok(bucket));
        for url in
            "shop file://shop/a file:// s3:// s3://k:s@b/x s3://b/x?region=a gs://b".split(' ')
        {
            assert!(Location::parse(url).is_err(), "{url}");
        }
    }
}
