//! CSV files with rows that are not data: titles above the header, totals and repeated headers.

use super::*;

#[tokio::test]
async fn rows_above_the_header_are_skipped_and_reported() {
    // The lines above the header, and the lines that are reported.
    let preambles: [(&[&str], &[u64]); 7] = [
        (&["Users"], &[1]),
        (&["Users|||", "|||"], &[1]),
        (&["", "Users of the shop", "", "  ", "March 2024"], &[2, 5]),
        (&["# Exported: 2024-03-01, 12:00; by Ann", "# Source: shop"], &[1, 2]),
        (&["Details||Values|"], &[1]),
        (&["\"Users,", "all; of them\"|||"], &[1]),
        (&["Disks of 5\" and more"], &[1]),
    ];
    for (lines, reported) in preambles {
        for (separator, end) in [(',', "\n"), (';', "\r\n"), ('\t', "\r")] {
            let preamble: String = lines.iter().map(|line| line.replace('|', &separator.to_string()) + end).collect();
            let clean = table(separator, end, COLUMNS);
            let file = preamble + &clean;
            let (entries, mut warnings) = found_with_warnings("a.csv", file.as_bytes(), "").await.unwrap();
            assert_eq!(warnings.pop().unwrap(), "a.csv: ignored column: note");
            let mut expected = found("a.csv", clean.as_bytes(), "").await.unwrap();
            expected.iter_mut().for_each(|(line, _)| *line += lines.len() as u64);
            assert_eq!(entries, expected, "{file:?}");
            assert_eq!(warnings.len(), reported.len(), "{file:?}: {warnings:?}");
            for (warning, line) in warnings.iter().zip(reported) {
                assert!(warning.starts_with(&format!("a.csv line {line}: skipped")), "{file:?}: {warning}");
            }
        }
    }
}

#[tokio::test]
async fn a_title_combines_with_the_other_forms_of_a_file() {
    let entry = |line, value: &str| vec![(line, ("7".to_owned(), value.to_owned(), None))];
    for (file, options, expected) in [
        ("sep=;\r\nUsers, all\r\nkey;value\r\n7;Ann\r\n", "", entry(4, "Ann")),
        ("5\" disks\nkey, value\n7, \"a, b\"\n", "", entry(3, "a, b")),
        ("Users\nkey,value\n6,Bob\n7,Ann\n", "--from-line 4", entry(4, "Ann")),
        ("Users\nid;name\n7;Ann\n", "--key-column id --value-column name --separator ;", entry(3, "Ann")),
        ("Date:,today,,\nid,a,b,c\n7,1,2,3\n", "--key-column id", entry(3, r#"{"id":"7","a":"1","b":"2","c":"3"}"#)),
        ("Date:,today\n\"open\nkey,value\n7,Ann\n", "--header-line 3", entry(4, "Ann")),
        ("id,\nid,a\n7,1\n", "--key-column id", entry(3, r#"{"id":"7","a":"1"}"#)),
        ("id,a\n7,id\n", "--key-column id", entry(2, r#"{"id":"7","a":"id"}"#)),
        ("key\tvalue\n7\tAnn\n", "--separator TAB", entry(2, "Ann")),
    ] {
        assert_eq!(found("a.csv", file.as_bytes(), options).await, Ok(expected), "{file:?}");
    }
    let file = utf16("\u{feff}Users\nkey,value\n7,Ann\n", u16::to_le_bytes);
    assert_eq!(found("a.csv", &file, "").await, Ok(entry(3, "Ann")));
}

#[tokio::test]
async fn a_row_above_the_header_that_may_be_data_is_refused() {
    let looks_like_data = "line 2: this row looks like data, but the header is below it, on line 3";
    for (file, options, part) in [
        ("Users\na,1\nkey,value\nz,2\n", "", looks_like_data),
        ("\n#7,1\nkey,value\nz,2\n", "", looks_like_data),
        ("\n,,/w==,/w==,\nkey,value,key_base64,value_base64,expires_ms\n", "", looks_like_data),
        ("\n1,Ann,\nid,name,mail\n2,Bob,\n", "--key-column id", looks_like_data),
        ("\na,\nkey,value\nz,\n", "", looks_like_data),
        ("\n1\nid\nz\n", "--key-column id", looks_like_data),
        ("\n1,Ann,,\nid,name,a,b\nx,Bob,,\ny,Cy,1,\nz,Di,,\n", "--key-column id", looks_like_data),
        (
            "Sorted by,id,up\n,,\nid,a,b\n7,1,2\n",
            "--key-column id",
            "line 1: this row and line 3 both name the columns",
        ),
        ("```csv\nid,name\n1,Ann\n```\n", "--key-column id", "line 1: this is a Markdown code fence"),
        ("Users\n\nid;name\n1;Ann\n", "", "line 3: no column is called key; the columns are: id, name"),
        ("Users\nkey,value\na,1\n", "--header-line 1", "line 1: no column is called key"),
        ("key,value\na,1\n", "--header-line 9", "has no line 9"),
    ] {
        let why = found("a.csv", file.as_bytes(), options).await.unwrap_err();
        assert!(why.contains(part), "{file:?}: {why}");
    }
}

#[tokio::test]
async fn a_total_and_a_repeated_header_are_imported_with_a_warning() {
    let file = b"key,value\ntotal,1\nkey,value\nb,2\nkey,value\nTotal:,3\n\n";
    let (entries, warnings) = found_with_warnings("a.csv", file, "").await.unwrap();
    assert_eq!(entries.len(), 5);
    let expected = [
        "a.csv line 3: this row repeats the header and is read as an entry",
        "a.csv line 6: the last row looks like a total and is read as an entry",
    ];
    assert_eq!(warnings, expected);
}

#[tokio::test]
async fn an_empty_row_of_a_spreadsheet_is_not_a_title() {
    let file = b";;\nid\n1,5\n";
    let entries = vec![(3, ("1,5".to_owned(), r#"{"id":"1,5"}"#.to_owned(), None))];
    assert_eq!(found_with_warnings("a.csv", file, "--key-column id").await, Ok((entries, Vec::new())));
}

#[tokio::test]
async fn a_data_row_that_holds_the_name_of_the_key_column_is_no_header() {
    for file in
        [",name,type\n0,id,int\n1,name,text\n2,age,int\n", "name,type\r\r\nid,int\r\r\nname,text\r\r\nage,int\r\r\n"]
    {
        let entries = found("a.csv", file.as_bytes(), "--key-column name --value-column type").await.unwrap();
        assert!(entries.iter().map(|(_, (key, ..))| key).eq(["id", "name", "age"]), "{file:?}: {entries:?}");
    }
}
