//! Merges consecutive runs of the subject database into one. This runs on a worker thread.
//!
//! A merge of a large index takes longer than writers can wait for a checkpoint. So each checkpoint
//! advances it by a bounded amount, and its inputs stay in use until it is complete.

use std::sync::Arc;

use super::database::{Chain, Kind, Section, Snapshot};
use super::run::{Output, Reader, Run};
use super::state::STAMP_EMPTY;
use super::table::{Builder, Cursor};
use crate::error::Result;

#[derive(Debug)]
pub(super) struct Merge {
    /// The numbers of the runs that the output replaces, oldest first.
    pub(super) inputs: Vec<u64>,
    pub(super) output: Output,
    /// The output replaces every run that may have the name of an erased subject.
    pub(super) destroys_erased: bool,
    /// For each partition that is yet to be merged, its live sections in the inputs.
    remaining: Vec<Chain>,
    current: Option<Progress>,
    reader: Reader,
}

/// A section that is being written.
#[derive(Debug)]
struct Progress {
    chain: Chain,
    section: Section,
    kind: Kind,
    cursor: Cursor,
    /// The keys that sort before this have been merged.
    position: Vec<u8>,
    builder: Builder,
}

impl Merge {
    /// Starts to merge the runs from the index `start` on.
    pub(super) fn new(snapshot: &Snapshot, start: usize, output: Output) -> Self {
        let inputs: Vec<u64> = snapshot.runs[start..].iter().map(|run| run.name.number).collect();
        let within_inputs = |chain: &Chain| {
            let len =
                chain.0.iter().take_while(|(run, _)| inputs.contains(&run.name.number)).count();
            (len > 0).then(|| Chain(chain.0[..len].into()))
        };
        Self {
            remaining: snapshot.chains.values().filter_map(within_inputs).collect(),
            inputs,
            output,
            destroys_erased: start == 0,
            current: None,
            reader: Reader::sequential(),
        }
    }

    /// Merges entries, and subtracts their size from `budget`. Returns whether all are done.
    pub(super) fn advance(&mut self, budget: &mut u64) -> Result<bool> {
        loop {
            if self.current.is_none() {
                self.current = self.remaining.pop().map(Progress::new);
            }
            let Some(progress) = &mut self.current else { return Ok(true) };
            let size_before = self.output.size();
            let is_done = progress.advance(&mut self.reader, &mut self.output, budget)?;
            progress.section.file_bytes += self.output.size() - size_before;
            if !is_done {
                return Ok(false);
            }
            self.output.sections.push(progress.section);
            self.current = None;
        }
    }

    /// Replaces the inputs with the complete output. The caller must sync that.
    pub(super) fn finish(self, snapshot: &mut Snapshot) -> Result<()> {
        let run = self.output.finish()?;
        let is_first = |run: &Arc<Run>| run.name.number == self.inputs[0];
        let start = snapshot.runs.iter().position(is_first).expect("the inputs are kept");
        snapshot.runs.splice(start..start + self.inputs.len(), [run]);
        snapshot.link(snapshot.stamps());
        if self.destroys_erased {
            snapshot.erasure_age = 0;
        }
        Ok(())
    }
}

impl Progress {
    fn new(chain: Chain) -> Self {
        let (_, oldest) = chain.0[chain.0.len() - 1];
        let Section { partition, parent, .. } = oldest;
        Self {
            section: Section { partition, parent, record: chain.record(), ..Section::default() },
            kind: Kind::Subjects,
            cursor: Cursor::new(chain.tables(Kind::Subjects)),
            position: Vec::new(),
            builder: Builder::default(),
            chain,
        }
    }

    fn advance(&mut self, reader: &mut Reader, out: &mut Output, budget: &mut u64) -> Result<bool> {
        while *budget > 0 {
            self.cursor.seek(reader, &self.position)?;
            self.position.clear();
            let Some((key, value)) = self.cursor.entry() else {
                self.section.tables[self.kind as usize] = self.builder.finish(out)?;
                if self.kind == Kind::Pages {
                    return Ok(true);
                }
                self.kind = Kind::Pages;
                self.cursor = Cursor::new(self.chain.tables(Kind::Pages));
                continue;
            };
            let bytes = (key.len() + value.len()) as u64;
            // A tombstone is needed only while an older section may have its key.
            if !value.is_empty() || self.section.parent != STAMP_EMPTY {
                self.builder.push(out, key, value)?;
                self.section.entry_bytes += bytes;
            }
            *budget = budget.saturating_sub(bytes);
            // The key followed by a zero byte is the smallest key that sorts after it.
            self.position.extend_from_slice(key);
            self.position.push(0);
        }
        Ok(false)
    }
}
