//! The console's table component, with server-side sorting and pagination.

use kv_view::human::grouped;
use maud::{Html, ToHtml, html};

use super::context::PageContext;
use super::parts::{CHARS_SHOWN, empty, key_labels};

/// Renders a column's cells for the rows of one page.
type Cells<'a, T> = Box<dyn Fn(&[T]) -> Vec<Html> + 'a>;
type SortKey<'a, T> = Box<dyn Fn(&T) -> u64 + 'a>;

struct Column<'a, T> {
    name: &'static str,
    class: Option<&'static str>,
    cells: Cells<'a, T>,
    order: Option<SortKey<'a, T>>,
}

pub(super) struct Table<'a, T> {
    /// Identifies the table within its page, as the HTML ID and in query parameters.
    name: &'static str,
    rows: Vec<T>,
    rows_max: usize,
    columns: Vec<Column<'a, T>>,
}

impl<'a, T> Table<'a, T> {
    pub(super) fn new(name: &'static str, rows: impl IntoIterator<Item = T>) -> Self {
        Self { name, rows: rows.into_iter().collect(), rows_max: 50, columns: Vec::new() }
    }

    pub(super) fn rows_max(self, rows_max: usize) -> Self {
        Self { rows_max, ..self }
    }

    fn column<R: ToHtml>(
        mut self,
        name: &'static str,
        class: Option<&'static str>,
        cell: impl Fn(&T) -> R + 'a,
    ) -> Self {
        let cells = move |rows: &[T]| rows.iter().map(|row| cell(row).to_html()).collect();
        self.columns.push(Column { name, class, cells: Box::new(cells), order: None });
        self
    }

    /// Adds a column of keys or names. `cell` gets each one shortened to the parts in which it differs from the others.
    pub(super) fn key(
        mut self,
        name: &'static str,
        key: impl Fn(&T) -> String + 'a,
        cell: impl Fn(&T, Html) -> Html + 'a,
    ) -> Self {
        let cells = move |rows: &[T]| {
            let keys: Vec<String> = rows.iter().map(&key).collect();
            rows.iter().zip(key_labels(&keys, CHARS_SHOWN)).map(|(row, label)| cell(row, label)).collect()
        };
        self.columns.push(Column { name, class: None, cells: Box::new(cells), order: None });
        self
    }

    pub(super) fn text<R: ToHtml>(self, name: &'static str, cell: impl Fn(&T) -> R + 'a) -> Self {
        self.column(name, None, cell)
    }

    /// Adds a column whose text may wrap.
    pub(super) fn prose<R: ToHtml>(self, name: &'static str, cell: impl Fn(&T) -> R + 'a) -> Self {
        self.column(name, Some("prose"), cell)
    }

    pub(super) fn right<R: ToHtml>(self, name: &'static str, cell: impl Fn(&T) -> R + 'a) -> Self {
        self.column(name, Some("n"), cell)
    }

    /// Adds a sortable numeric column.
    pub(super) fn number<R: ToHtml + 'a>(
        self,
        name: &'static str,
        show: fn(u64) -> R,
        number: impl Fn(&T) -> Option<u64> + Copy + 'a,
    ) -> Self {
        self.right(name, move |row| super::parts::known(number(row).map(show)))
            .sortable(move |row| number(row).unwrap_or(0))
    }

    /// Lets the user sort by the last column that was added, in descending `order`.
    pub(super) fn sortable(mut self, order: impl Fn(&T) -> u64 + 'a) -> Self {
        if let Some(column) = self.columns.last_mut() {
            column.order = Some(Box::new(order));
        }
        self
    }

    pub(super) fn buttons(self, may: bool, cell: impl Fn(&T) -> Html + 'a) -> Self {
        if may { self.column("Actions", Some("act"), cell) } else { self }
    }

    /// Renders the table, or the message `none` if it has no rows.
    pub(super) fn render(mut self, context: &PageContext, none: &str) -> Html {
        let Some(last) = self.rows.len().checked_sub(1) else { return empty(none) };
        let by = format!("{}_by", self.name);
        let at = format!("{}_page", self.name);
        let sorted = context.text(&by);
        if let Some(order) =
            self.columns.iter().find(|column| column.name == sorted).and_then(|column| column.order.as_ref())
        {
            self.rows.sort_by_key(|row| std::cmp::Reverse(order(row)));
        }
        let page = (context.number(&at).unwrap_or(0) as usize).min(last / self.rows_max);
        let first = page * self.rows_max;
        let end = self.rows.len().min((page + 1) * self.rows_max);
        let turn = |page: usize| context.with(&[(&at, &page.to_string())]);
        let rows = self.rows.get(first..end).unwrap_or_default();
        let cells: Vec<Vec<Html>> = self.columns.iter().map(|column| (column.cells)(rows)).collect();
        html! {
            div.scroll { table id=(self.name) {
                thead { tr { @for Column { name, class, order, .. } in &self.columns {
                    th class=[class] aria-sort=[(*name == sorted).then_some("descending")] {
                        @if order.is_some() {
                            a href=(context.with(&[(&by, if *name == sorted { "" } else { name }), (&at, "0")])) { (name) }
                        } @else { span { (name) } }
                    }
                } } }
                tbody { @for row in 0..rows.len() {
                    tr { @for (column, cells) in self.columns.iter().zip(&cells) {
                        td class=[column.class] { @if let Some(cell) = cells.get(row) { (cell) } }
                    } }
                } }
            } }
            @if last >= self.rows_max { footer {
                span { (first + 1) " to " (end) " of " (grouped(self.rows.len() as u64)) }
                @if page > 0 { a href=(turn(page - 1)) { "Previous" } }
                @if end <= last { a href=(turn(page + 1)) { "Next" } }
            } }
        }
    }
}
