//! Backup files, format 1: one gzip member, which holds [`MAGIC`], the format, and frames.
//!
//! A frame is its length as four little-endian bytes, and postcard. The first is the [`Origin`], each further one a row, and the last is empty.
//! The extra field of gzip's header has the [`Source`], where earlier releases ignore it.

use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};

use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use flate2::{Compression, GzBuilder};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{BackupError, Summary};
use crate::format::record::shard_of;
use crate::store::Change;
use crate::types::limits::MAX_COMMIT_BYTES;
use crate::wire::lineage::Source;
use crate::wire::{Origin, encode};

const MAGIC: &[u8] = b"funk backup\n";
const FORMAT: u8 = 1;
/// The id of the subfield that has the source (RFC 1952).
const SUBFIELD: &[u8] = b"fk";

/// It ends with a checksum of its own, because gzip's omits the header.
fn extra_field(source: Source) -> Vec<u8> {
    let content = encode(&source);
    let length = (content.len() + size_of::<u32>()) as u16;
    let mut field = [SUBFIELD, &length.to_le_bytes(), &content].concat();
    field.extend(crc32c::crc32c(&field).to_le_bytes());
    field
}

fn source_in(field: &[u8]) -> Option<Source> {
    let (field, checksum) = field.split_last_chunk()?;
    let content = field.strip_prefix(SUBFIELD)?.get(size_of::<u16>()..)?;
    let is_intact = crc32c::crc32c(field) == u32::from_le_bytes(*checksum);
    postcard::from_bytes(content).ok().filter(|_| is_intact)
}

pub(crate) struct Writer<W: Write> {
    output: BufWriter<GzEncoder<W>>,
    pub(super) summary: Summary,
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(output: W, origin: &Origin, source: Option<Source>) -> io::Result<Self> {
        Self::with(output, origin, source, Compression::fast())
    }

    pub(crate) fn with(
        output: W,
        origin: &Origin,
        source: Option<Source>,
        compression: Compression,
    ) -> io::Result<Self> {
        let header = match source {
            Some(source) => GzBuilder::new().extra(extra_field(source)),
            None => GzBuilder::new(),
        };
        let mut output = BufWriter::new(header.write(output, compression));
        output.write_all(&[MAGIC, &[FORMAT]].concat())?;
        let mut writer = Self {
            output,
            summary: Summary::new(origin, source),
        };
        writer.frame(origin).map(|()| writer)
    }

    fn frame(&mut self, value: &impl Serialize) -> io::Result<()> {
        let bytes = encode(value);
        self.output.write_all(&(bytes.len() as u32).to_le_bytes())?;
        self.output.write_all(&bytes)
    }

    pub(crate) fn write(&mut self, row: &Change) -> io::Result<()> {
        self.summary.add(row);
        self.frame(row)
    }

    /// A writer that is dropped completes the gzip member too, so only the last frame shows that the backup is complete.
    pub(crate) fn finish(mut self) -> io::Result<Summary> {
        self.frame(&())?;
        self.output.into_inner()?.finish()?.flush()?;
        Ok(self.summary)
    }
}

pub(crate) struct Reader<R> {
    input: BufReader<GzDecoder<BufReader<R>>>,
    pub(crate) origin: Origin,
    pub(crate) summary: Summary,
}

fn invalid(reason: &str) -> BackupError {
    BackupError::Invalid(reason.to_owned())
}

fn corrupt() -> BackupError {
    invalid("it is corrupt")
}

fn unreadable(error: io::Error) -> BackupError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it is truncated"),
        io::ErrorKind::InvalidInput | io::ErrorKind::InvalidData => corrupt(),
        _ => error.into(),
    }
}

fn frame<T: DeserializeOwned>(input: &mut impl Read) -> Result<Option<T>, BackupError> {
    let mut length = [0; 4];
    input.read_exact(&mut length).map_err(unreadable)?;
    let mut bytes = match u32::from_le_bytes(length) as usize {
        0 => return Ok(None),
        length @ 1..=MAX_COMMIT_BYTES => vec![0; length],
        _ => return Err(corrupt()),
    };
    input.read_exact(&mut bytes).map_err(unreadable)?;
    match postcard::take_from_bytes(&bytes) {
        Ok((value, [])) => Ok(Some(value)),
        _ => Err(corrupt()),
    }
}

impl<R: Read> Reader<R> {
    pub(crate) fn new(input: R) -> Result<Self, BackupError> {
        let (mut input, mut head) = (BufReader::new(input), [0; MAGIC.len() + 1]);
        let foreign = || {
            invalid(
                "`funk state backup` did not write it (an export is read by `funk state import`)",
            )
        };
        match input.fill_buf()? {
            [] => return Err(invalid("it is empty")),
            [0x1f, ..] => {}
            start if start.starts_with(MAGIC) => {
                return Err(invalid("it was decompressed, and has lost its checksum"));
            }
            _ => return Err(foreign()),
        }
        let mut input = BufReader::new(GzDecoder::new(input));
        input.read_exact(&mut head).map_err(unreadable)?;
        if head.strip_prefix(MAGIC).ok_or_else(foreign)? != [FORMAT] {
            return Err(invalid("it has the format of a newer release"));
        }
        let origin = frame(&mut input)?.ok_or_else(corrupt)?;
        let extra = input.get_ref().header().and_then(|header| header.extra());
        let source = extra
            .map(|field| source_in(field).ok_or_else(corrupt))
            .transpose()?;
        Ok(Self {
            input,
            summary: Summary::new(&origin, source),
            origin,
        })
    }

    /// Returns `None` once, when the whole file has proved intact.
    pub(crate) fn read(&mut self) -> Result<Option<Change>, BackupError> {
        let Some(row) = frame::<Change>(&mut self.input)? else {
            // Reading past the end compares the checksum.
            let is_end = self.input.fill_buf().map_err(unreadable)?.is_empty()
                && self.input.get_mut().get_mut().fill_buf()?.is_empty();
            return if is_end {
                Ok(None)
            } else {
                Err(invalid("other data follows its end"))
            };
        };
        if row.value.is_none() || shard_of(&row.key, 1).is_none() {
            return Err(invalid("it is corrupt, or has records of a newer release"));
        }
        self.summary.add(&row);
        Ok(Some(row))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::operator::backup::verify;

    const GOLDEN: &[u8] = b"funk backup\n\x01\x09\0\0\0\x04shop\x06\x07\x01\x08\x0a\0\0\0\x04\0\x01ck\x01\x01v\x01\x09\0\0\0\0";

    const SOURCE: Source = Source {
        cluster: funk::ids::ClusterId(5),
        store: Some(6),
    };

    fn file(is_finished: bool) -> Vec<u8> {
        let (mut file, origin) = (
            Vec::new(),
            Origin {
                cluster: "shop".to_owned(),
                shards: 6,
                taken_ms: 7,
                suspension: Some(8),
            },
        );
        {
            let mut writer = Writer::new(&mut file, &origin, Some(SOURCE)).unwrap();
            writer
                .write(&Change::new("\0\x01ck".into(), Some("v".into()), Some(9)))
                .unwrap();
            if is_finished {
                writer.finish().unwrap();
            }
        }
        file
    }

    #[test]
    fn golden_bytes() {
        let mut plain = Vec::new();
        GzDecoder::new(&file(true)[..])
            .read_to_end(&mut plain)
            .unwrap();
        assert_eq!(plain, GOLDEN);
        assert_eq!(file(true)[10..19], *b"\x0b\0fk\x07\0\x05\x01\x06");
        let summary = verify(&file(true)[..]).unwrap();
        assert_eq!(summary.source, Some(SOURCE));
        assert_eq!(
            (
                &*summary.cluster,
                summary.taken_ms,
                summary.records,
                summary.bytes
            ),
            ("shop", 7, 1, 5)
        );
    }

    #[test]
    fn no_damage_goes_unnoticed() {
        let whole = file(true);
        assert!(
            verify(&file(false)[..])
                .unwrap_err()
                .to_string()
                .contains("truncated")
        );
        assert!(verify(&whole.repeat(2)[..]).is_err() && verify(GOLDEN).is_err());
        for at in 0..whole.len() {
            assert!(
                matches!(verify(&whole[..at]), Err(BackupError::Invalid(_))),
                "cut at {at}"
            );
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            // These bytes of gzip's header carry no content.
            assert!(
                verify(&flipped[..]).is_err() || (3..10).contains(&at),
                "flipped at {at}"
            );
        }
    }
}
