//! Runs the readers of `kvctl import` without a cluster, for the fuzz targets in tests/fuzz.

use bytes::Bytes;
use clap::Parser;

use super::source::SourceFormat;
use super::{ImportArgs, begin_reading, read_file};
use crate::io::batch_format::Encodings;

/// The parsed arguments of an import from a file.
#[derive(Parser)]
pub struct Import {
    #[command(flatten)]
    args: ImportArgs,
}

impl Import {
    /// Returns the value of `--resume-token` as a hint prints it.
    pub fn resume_token(&self) -> Option<String> {
        self.args.resume_token.as_ref().map(ToString::to_string)
    }

    /// Returns the line, key and value of each valid record, or `None` if the whole file is refused.
    pub async fn records(&self) -> Option<Vec<(u64, Bytes, Bytes)>> {
        let args = self.args.clone();
        let source = SourceFormat::of(&args.file, args.file_format).await.ok()?;
        let (mut chunks, reader) = begin_reading(source.locator(&args.file), args.from_line, move |sink| {
            read_file(args, source, Encodings::default(), sink)
        });
        let mut records = Vec::new();
        while let Some(chunk) = chunks.recv().await {
            records.extend(chunk.found.into_iter().flatten().map(|record| (record.position, record.key, record.value)));
        }
        reader.await.expect("the reader does not panic").ok().map(|_| records)
    }
}
