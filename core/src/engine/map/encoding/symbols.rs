//! Encoding primitives: varints, and long sequences of small numbers (symbols).

use super::MapDecodeError;

/// Number of symbols in a chunk.
const CHUNK: usize = 1_024;
/// Tag of a run-length encoded chunk: pairs of length and symbol.
const RUNS: u8 = 0;
/// Tag of a bit-packed chunk: each symbol has as many bits as the largest needs.
const PACKED: u8 = 1;

pub(super) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(super) fn put_symbols(out: &mut Vec<u8>, symbols: &[u32], largest: u32) {
    for chunk in symbols.chunks(CHUNK) {
        let mut runs = vec![RUNS];
        let mut packed = vec![PACKED];
        put_packed(&mut packed, chunk, largest);
        for run in chunk.chunk_by(|a, b| a == b) {
            put_number(&mut runs, run.len() as u64);
            put_number(&mut runs, u64::from(run[0]));
            if runs.len() >= packed.len() {
                break;
            }
        }
        out.extend_from_slice(if runs.len() < packed.len() {
            &runs
        } else {
            &packed
        });
    }
}

fn width(largest: u32) -> u32 {
    u32::BITS - largest.leading_zeros()
}

fn put_packed(out: &mut Vec<u8>, symbols: &[u32], largest: u32) {
    let width = width(largest);
    let (mut buffer, mut filled) = (0u64, 0);
    for &symbol in symbols {
        buffer |= u64::from(symbol) << filled;
        filled += width;
        while filled >= 8 {
            out.push(buffer as u8);
            buffer >>= 8;
            filled -= 8;
        }
    }
    if filled > 0 {
        out.push(buffer as u8);
    }
}

/// Writes the distinct values in ascending order, then each value's index among them.
pub(super) fn put_dictionary(out: &mut Vec<u8>, values: &[u64]) {
    // Neighbours are mostly equal, so look each run up only once.
    let runs = || values.chunk_by(|a, b| a == b);
    let mut distinct: Vec<u64> = runs().map(|run| run[0]).collect();
    distinct.sort_unstable();
    distinct.dedup();
    put_number(out, distinct.len() as u64);
    let mut last = 0;
    for &value in &distinct {
        put_number(out, value - last);
        last = value;
    }
    let mut symbols = Vec::with_capacity(values.len());
    for run in runs() {
        let symbol = distinct.partition_point(|&value| value < run[0]) as u32;
        symbols.resize(symbols.len() + run.len(), symbol);
    }
    put_symbols(out, &symbols, (distinct.len() as u32).saturating_sub(1));
}

/// The input that has not been decoded yet.
pub(super) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn take(&mut self, len: usize) -> Result<&'a [u8], MapDecodeError> {
        let (taken, rest) = self.0.split_at_checked(len).ok_or(MapDecodeError::CutOff)?;
        self.0 = rest;
        Ok(taken)
    }

    pub(super) fn byte(&mut self) -> Result<u8, MapDecodeError> {
        Ok(self.take(1)?[0])
    }

    pub(super) fn number(&mut self) -> Result<u64, MapDecodeError> {
        let mut number = 0u64;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.byte()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                break;
            }
            number |= bits << shift;
            if byte & 0x80 == 0 {
                return Ok(number);
            }
        }
        Err(MapDecodeError::TooLarge {
            what: "number",
            found: u64::MAX,
            max: u64::MAX,
        })
    }

    pub(super) fn at_most(&mut self, what: &'static str, max: u64) -> Result<u64, MapDecodeError> {
        let found = self.number()?;
        if found > max {
            Err(MapDecodeError::TooLarge { what, found, max })
        } else {
            Ok(found)
        }
    }

    pub(super) fn symbols(
        &mut self,
        count: usize,
        largest: u32,
    ) -> Result<Vec<u32>, MapDecodeError> {
        let mut symbols = Vec::new();
        while symbols.len() < count {
            let end = count.min(symbols.len() + CHUNK);
            match self.byte()? {
                RUNS => {
                    while symbols.len() < end {
                        let run =
                            self.at_most("length of a run", (end - symbols.len()) as u64)? as usize;
                        let symbol = self.at_most("symbol", u64::from(largest))? as u32;
                        if run == 0 {
                            return Err(MapDecodeError::TooLarge {
                                what: "run without length",
                                found: 0,
                                max: 0,
                            });
                        }
                        symbols.resize(symbols.len() + run, symbol);
                    }
                }
                PACKED => self.packed(&mut symbols, end, largest)?,
                found => {
                    return Err(MapDecodeError::UnknownTag {
                        what: "chunk",
                        found,
                    });
                }
            }
        }
        Ok(symbols)
    }

    fn packed(
        &mut self,
        symbols: &mut Vec<u32>,
        end: usize,
        largest: u32,
    ) -> Result<(), MapDecodeError> {
        let width = width(largest) as usize;
        let bytes = self.take(((end - symbols.len()) * width).div_ceil(8))?;
        let (mut buffer, mut filled, mut bytes) = (0u64, 0, bytes.iter());
        while symbols.len() < end {
            while filled < width {
                buffer |= u64::from(*bytes.next().ok_or(MapDecodeError::CutOff)?) << filled;
                filled += 8;
            }
            let symbol = (buffer & ((1u64 << width) - 1)) as u32;
            if symbol > largest {
                return Err(MapDecodeError::TooLarge {
                    what: "symbol",
                    found: u64::from(symbol),
                    max: u64::from(largest),
                });
            }
            symbols.push(symbol);
            buffer >>= width;
            filled -= width;
        }
        Ok(())
    }

    pub(super) fn dictionary(&mut self, count: usize) -> Result<Vec<u64>, MapDecodeError> {
        let distinct = self.at_most("number of distinct values", count as u64)?;
        let mut values = Vec::new();
        let mut last = 0u64;
        for _ in 0..distinct {
            let step = self.number()?;
            last = last.checked_add(step).ok_or(MapDecodeError::TooLarge {
                what: "value",
                found: step,
                max: u64::MAX,
            })?;
            values.push(last);
        }
        let symbols = self.symbols(count, (distinct as u32).saturating_sub(1))?;
        symbols
            .into_iter()
            .map(|symbol| {
                values
                    .get(symbol as usize)
                    .copied()
                    .ok_or(MapDecodeError::CutOff)
            })
            .collect()
    }

    pub(super) fn finish(self) -> Result<(), MapDecodeError> {
        if self.0.is_empty() {
            Ok(())
        } else {
            Err(MapDecodeError::Trailing(self.0.len()))
        }
    }
}
