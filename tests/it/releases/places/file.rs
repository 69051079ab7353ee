//! A row has a file's path and its contents.

use std::fs;
use std::path::Path;

use harness::folder::{Folder, crc32c};

use super::{Dump, Place, Row, add};

pub(in crate::releases) struct Files(Folder);

impl Place for Files {
    const DUMP: &str = "file.tsv";

    async fn start() -> Files {
        Files(Folder::new())
    }

    fn url(&self) -> String {
        self.0.url()
    }

    async fn dump(&self, _: &Path) -> Vec<Row> {
        let mut files = self.0.files("");
        // Leave out the temporary files of writes that the crash has interrupted.
        files.retain(|file| file.extension().is_none());
        files.sort();

        let row = |file: &Path| {
            let name = file.strip_prefix(self.0.root()).unwrap();
            vec![
                name.display().to_string(),
                fs::read_to_string(file).unwrap(),
            ]
        };
        files.iter().map(|file| row(file)).collect()
    }

    async fn load(&self, dump: &Dump) {
        let age = dump.age();
        for row in dump.rows() {
            let [header @ .., checksum, covered] = &row[1].splitn(5, ' ').collect::<Vec<_>>()[..]
            else {
                panic!("malformed row: {row:?}");
            };
            assert_eq!(format!("{:08x}", crc32c(covered)), *checksum, "{row:?}");

            let covered = shift_times(covered, age);
            let text = format!("{} {:08x} {covered}", header.join(" "), crc32c(&covered));
            let file = self.0.root().join(row[0]);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
    }
}

/// Adds `millis` to the times in a file or a MySQL record. They have 13 digits in milliseconds, and
/// 16 in microseconds.
pub(super) fn shift_times(record: &str, millis: i64) -> String {
    let shift = |piece: &str| {
        let (word, separator) = piece.split_at(piece.trim_end().len());
        match (word.parse::<u64>(), word.len()) {
            (Ok(_), 13) => format!("{}{separator}", add(word, millis)),
            (Ok(_), 16) => format!("{}{separator}", add(word, millis * 1000)),
            _ => piece.to_owned(),
        }
    };
    record.split_inclusive([' ', '\n']).map(shift).collect()
}
