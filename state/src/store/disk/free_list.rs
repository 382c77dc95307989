//! Finds the blocks that redb's latest commit uses (rule D15).
//!
//! Redb has no interface for that. But a commit with *quick repair* saves its allocator, from which a start after a crash takes the
//! blocks that it may overwrite. This file reads the same record, in version 3 of redb's file format. Anything unexpected gives `None`,
//! which stops the node before a block is released. Compare it with redb's source at each upgrade.

use std::ops::Range;

use super::block_set::{BlockSet, ones};
use super::blocks::{BLOCK, Blocks};

const FILE_FORMAT: u8 = 3;
const HEADER_BYTES: usize = 320;
const LEAF: u8 = 1;
const BRANCH: u8 = 2;
const TABLE: &[u8] = b"allocator_state";
/// The keys of that table are a type and a number of four bytes.
const KEY_BYTES: usize = 5;
const REGION: u8 = 3;
const TRANSACTION: u8 = 5;
const REGION_BLOCKS: u64 = 1 << 20;
/// No page of these tables has more than 2 to this power of blocks.
const MAX_PAGE_ORDER: u64 = 10;
const MAX_PAGES: usize = 4_096;

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?) as usize)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// The blocks of the page with this index among those of its size. The header precedes the regions.
fn blocks_of(region: u64, order: u64, index: u64) -> Range<u64> {
    let first = 1 + region * REGION_BLOCKS + (index << order);
    first..first + (1 << order)
}

/// Splits `count` items whose ends are listed from `ends_at` on. The first item begins at `start`.
fn items(bytes: &[u8], ends_at: usize, count: usize, mut start: usize) -> Option<Vec<&[u8]>> {
    let item = |number| {
        let end = u32_at(bytes, ends_at + 4 * number)?;
        bytes.get(std::mem::replace(&mut start, end)..end)
    };
    (0..count).map(item).collect()
}

/// Reads all keys and values of a tree, and adds the first block of each page to `visited`.
fn read_tree(
    blocks: &Blocks,
    root: u64,
    key_bytes: Option<usize>,
    visited: &mut Vec<u64>,
) -> Option<Vec<(Vec<u8>, Vec<u8>)>> {
    let mut rows = Vec::new();
    let mut unread = vec![root];
    while let Some(number) = unread.pop() {
        let order = number >> 59;
        if order > MAX_PAGE_ORDER || visited.len() > MAX_PAGES {
            return None;
        }
        let first = blocks_of(number >> 20 & 0xf_ffff, order, number & (0xf_ffff >> order)).start;
        visited.push(first);
        let mut page = vec![0; (BLOCK << order) as usize];
        blocks.read(first * BLOCK, &mut page).ok()?;
        let count = usize::from(u16::from_le_bytes([page[2], page[3]]));
        match page[0] {
            // The children's checksums of 16 bytes precede their numbers.
            BRANCH => {
                for child in (0..=count).rev() {
                    unread.push(u64_at(&page, 8 + 16 * (count + 1) + 8 * child)?);
                }
            }
            LEAF => {
                let found = match key_bytes {
                    None => items(&page, 4, 2 * count, 4 + 8 * count)?,
                    Some(width) => {
                        let values_at = 4 + (4 + width) * count;
                        let keys = page.get(4 + 4 * count..values_at)?.chunks(width);
                        keys.chain(items(&page, 4, count, values_at)?).collect()
                    }
                };
                rows.extend(
                    (0..count).map(|row| (found[row].to_vec(), found[count + row].to_vec())),
                );
            }
            _ => return None,
        }
    }
    Some(rows)
}

/// Adds the used blocks of one region. Its allocator has a tree of bitmaps for each size of page, in whose last level a 0 is a free page.
fn add_region(used: &mut BlockSet, region: u64, allocator: &[u8]) -> Option<()> {
    let orders = usize::from(*allocator.first()?) + 1;
    let length = u32_at(allocator, 4)? as u64;
    if length > REGION_BLOCKS || orders > 21 {
        return None;
    }
    used.insert(blocks_of(region, 0, 0).start..blocks_of(region, 0, length).start);
    for (order, tree) in (0..).zip(items(allocator, 8, orders, 8 + 4 * orders)?) {
        let height = u32_at(tree, 0)?;
        let bitmap = items(tree, 4, height, 4 + 4 * height)?.pop()?;
        let pages = length >> order;
        if u32_at(bitmap, 0)? as u64 != pages {
            return None;
        }
        for word in 0..pages.div_ceil(64) {
            let free = ones(!u64_at(bitmap, 4 + 8 * word as usize)?).map(|bit| 64 * word + bit);
            for index in free.filter(|index| *index < pages) {
                used.remove(blocks_of(region, order, index));
            }
        }
    }
    Some(())
}

/// The blocks that the latest commit needs, with those that it keeps for earlier readers. No commit may be in flight.
pub(super) fn used_blocks(blocks: &Blocks) -> Option<BlockSet> {
    let mut header = [0; HEADER_BYTES];
    blocks.read(0, &mut header).ok()?;
    let commit = &header[64 + 128 * usize::from(header[9] & 1)..];
    let geometry = [12, 16, 20].map(|at| u32_at(&header, at));
    if commit[0] != FILE_FORMAT
        || commit[2] == 0
        || geometry != [BLOCK as usize, 0, REGION_BLOCKS as usize].map(Some)
    {
        return None;
    }
    let mut visited = Vec::new();
    let tables = read_tree(blocks, u64_at(commit, 40)?, None, &mut visited)?;
    let (_, definition) = tables.iter().find(|(name, _)| name == TABLE)?;
    let mut used = BlockSet::default();
    let mut regions = 0;
    let mut transaction = None;
    for (key, value) in read_tree(
        blocks,
        u64_at(definition, 10)?,
        Some(KEY_BYTES),
        &mut visited,
    )? {
        match key[0] {
            REGION if u32_at(&key, 1)? == regions => {
                add_region(&mut used, regions as u64, &value)?;
                regions += 1;
            }
            REGION => return None,
            TRANSACTION => transaction = u64_at(&value, 0),
            _ => {}
        }
    }
    let has_all_regions = regions >= u32_at(&header, 24)? + usize::from(u32_at(&header, 28)? > 0);
    let is_current = transaction == u64_at(commit, 104);
    (has_all_regions && is_current && visited.iter().all(|block| used.contains(*block)))
        .then_some(used)
}
