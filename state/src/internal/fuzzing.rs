//! Gives the fuzz target access to the private decoders. Each function returns `None` if its input is invalid, and otherwise
//! encodes it again.
//!
//! Not covered by semantic versioning.

use crate::engine::jobs::admission::Round;
use crate::format::head::StoredMessage;
use crate::format::index::{Catalog, IndexId};
use crate::format::job_notes::List;
use crate::format::periods::{self, PeriodKey, Place, StoredReceipt, Summary};
use crate::format::record::{Record, RecordKey, State, budgeted_bytes};
use crate::format::steps::{Progress, parse_unread};
use crate::format::tickets::{LimitRecord, TicketRow};
use crate::operator::export::Exported;
use crate::types::position::Position;
use crate::wire::{Call, encode};

/// A record's value in a store.
pub fn reencode_record(bytes: &[u8]) -> Option<Vec<u8>> {
    if let Some(state) = Record::decode_split(bytes) {
        return Some(Record::encode_split(&state).into());
    }
    let record = Record::decode(bytes).ok()?;
    std::hint::black_box((record.due_ms(), record.memory_bytes()));
    Some(record.encode()?.into())
}

/// The value of a row.
pub fn reencode_row(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&State::of_row(&bytes.to_vec().into()).ok()?).into())
}

/// A durable message.
pub fn reencode_message(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(encode(&StoredMessage::decode(bytes).ok()?).into())
}

/// The progress in the record of a job.
pub fn reencode_progress(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(Progress::decode(bytes)?.encode()?.data.into())
}

/// A key in a store. Returns the one under which it is scheduled.
pub fn reencode_key(bytes: &[u8]) -> Option<Vec<u8>> {
    let (key, shard) = (RecordKey(bytes.to_vec().into()), |key: &[u8]| {
        crate::format::record::shard_of(key, 7)
    });
    std::hint::black_box((key.to_string(), key.as_garbage(), key.delayed_until_ms()));
    std::hint::black_box(parse_unread("", &[b"unread/0//", bytes].concat()));
    let unit = key.unit().0;
    assert_eq!(Some(shard(bytes)?), shard(&unit));
    Some(unit.into())
}

/// The key of a row of an index.
pub fn reencode_term(bytes: &[u8]) -> Option<Vec<u8>> {
    let (id, _) = IndexId::of(bytes)?;
    std::hint::black_box(List::Kept.parse(&bytes.to_vec().into()));
    std::hint::black_box(TicketRow::parse(&bytes.to_vec().into()));
    let (term, key) = id.parse(&bytes.to_vec().into())?;
    let row = id.row(&term, &key);
    assert!(row[1..] == bytes[1..] && id.equal(&term).contains(&row));
    Some(row.into())
}

/// The record of the catalog of indexes. It is also read as that of a limit.
pub fn reencode_catalog(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut record = Record::default();
    if let Ok(limit) = LimitRecord::of(&Record::decode(bytes).ok()?.content) {
        let is_queued = Vec::from_iter(limit.grants.iter().map(|row| row.len() % 2 == 0));
        let round = Round::new(limit, &is_queued, 1 << 40);
        std::hint::black_box((round.free(), round.refill_ms(), round.is_unused()));
    }
    record.content.state = Some(Catalog::decode(bytes).ok()?.to_state());
    Some(record.encode()?.into())
}

/// The directory of a shard's periods of receipts.
pub fn reencode_directory(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(periods::encode_directory(periods::decode_directory(bytes)?).into())
}

/// The summary of a period.
pub fn reencode_summary(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(Summary::decode(bytes)?.encode().into())
}

/// A receipt in a period.
pub fn reencode_receipt(bytes: &[u8]) -> Option<Vec<u8>> {
    let row = PeriodKey::Receipt(Place::FIRST).change(Some(bytes.to_vec().into()));
    let budgeted = budgeted_bytes(&row.key, bytes);
    let single = periods::portable(row)?;
    assert_eq!(budgeted, budgeted_bytes(&single.key, &single.value?));
    let receipt = StoredReceipt::decode(bytes)?;
    std::hint::black_box(receipt.entity());
    Some(receipt.encode().into())
}

/// A `Last-Event-ID`.
pub fn reencode_position(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(
        str::from_utf8(bytes)
            .ok()?
            .parse::<Position>()
            .ok()?
            .to_string()
            .into(),
    )
}

/// The body of a frame of the feed. Its header is added here, so that the checksum does not stop the fuzzer.
pub fn reencode_feed_frame(body: &[u8]) -> Option<Vec<u8>> {
    use crate::format::feed::{Boundary, Record};
    let record = |bytes: Vec<u8>| Record {
        end: Boundary::default().after(&bytes).on(0),
        time_ms: 0,
        bytes: bytes.into(),
    };
    std::hint::black_box(record(body.to_vec()).rows().is_ok());
    let header = [body.len() as u32, crc32c::crc32c(body)].map(u32::to_le_bytes);
    let record = record([&[1], header.as_flattened(), body].concat());
    for change in record.changes().ok()? {
        assert!(!change.to_json().contains('\n'), "a change takes one line");
    }
    Some(encode(&record.frames().ok()?[0]).into())
}

/// A position in the feed, before its checksum and Base64.
pub fn reencode_feed_position(content: &[u8]) -> Option<Vec<u8>> {
    use base64::prelude::{BASE64_URL_SAFE_NO_PAD as BASE64, Engine};
    let text = BASE64.encode([content, &crc32c::crc32c(content).to_le_bytes()].concat());
    let again = BASE64
        .decode(text.parse::<crate::feed::Position>().ok()?.to_string())
        .ok()?;
    Some(again.split_last_chunk::<4>()?.0.to_vec())
}

/// A call to an owner.
pub fn reencode_call(bytes: &[u8]) -> Option<Vec<u8>> {
    Some(
        postcard::from_bytes::<Call<'_>>(bytes)
            .ok()?
            .encode()
            .into(),
    )
}

/// An HTTP response in a receipt.
#[cfg(feature = "http")]
pub fn reencode_response(bytes: &[u8]) -> Option<Vec<u8>> {
    use crate::http::replay::{Caller, record, replay};
    let bytes = bytes::Bytes::copy_from_slice(bytes);
    let caller = Caller::new(&Default::default(), &Default::default());
    let replay = |caller| futures_util::FutureExt::now_or_never(replay(&bytes, caller));
    let response = replay(Some(&caller))
        .filter(Result::is_ok)
        .or_else(|| replay(None))?;
    Some(
        record(
            &response.ok()?.map(funk_http::internal::identity::at_once),
            None,
        )?
        .into(),
    )
}

/// A line of an export: it is imported, and exported again.
pub fn reexport(line: &[u8]) -> Option<Vec<u8>> {
    let entity: Exported = serde_json::from_slice(line).ok()?;
    entity
        .part
        .as_ref()
        .map(|part| part.import())
        .transpose()
        .ok()?;
    let again = Exported::new(
        &entity.kind,
        &entity.key_bytes()?,
        Ok(entity.content().ok()?),
    );
    serde_json::to_vec(&again).ok()
}

/// Reads the URL of a PostgreSQL store, without opening the files that it names.
#[cfg(feature = "postgres")]
pub fn parse_url(url: &str) -> Result<(), crate::Error> {
    crate::store::postgres::settings::Settings::new(url, &|_| None).map(drop)
}

/// Reads a file as libpq's password file and as its service file. Returns whether either has an entry for `shop`.
#[cfg(feature = "postgres")]
pub fn parse_libpq_file(bytes: &[u8]) -> bool {
    use crate::store::postgres::files::{password, service};
    password(bytes, ["db", "5432", "shop", "ann"]).is_some()
        || matches!(
            service(&String::from_utf8_lossy(bytes), "shop"),
            Ok(Some(_))
        )
}

/// The name and the content of an object in an archive.
pub fn reencode_archived(content: &[u8]) -> Option<Vec<u8>> {
    crate::operator::archive::format::reencode(content).map(Vec::from)
}

/// The content of a backup file. It is compressed here, so that the checksum does not stop the fuzzer.
pub fn reencode_backup(content: &[u8]) -> Option<Vec<u8>> {
    use crate::operator::backup::file::{Reader, Writer};
    let mut reader = Reader::new(flate2::read::GzEncoder::new(
        content,
        flate2::Compression::none(),
    ))
    .ok()?;
    let mut plain = flate2::write::GzDecoder::new(Vec::new());
    let mut writer = Writer::new(&mut plain, &reader.origin, None).ok()?;
    while let Some(row) = reader.read().ok()? {
        writer.write(&row).ok()?;
    }
    writer.finish().ok()?;
    plain.finish().ok()
}
