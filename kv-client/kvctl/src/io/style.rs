//! Terminal styling shared by results and errors: width, colour support, and the colour for each kind of text.

/// The meaning of a piece of text, which determines its colour.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Tone {
    /// Ordinary text.
    #[default]
    Plain,
    /// A healthy state.
    Good,
    /// A state that needs attention.
    Warn,
    /// An error.
    Bad,
    /// Less important.
    Dim,
    /// A heading.
    Strong,
}

/// The width and colour support of an output stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Style {
    /// The terminal's width in columns; `None` if the stream is not a terminal.
    pub(crate) width: Option<u16>,
    /// Whether to use ANSI colours.
    pub(crate) colour: bool,
}

impl Style {
    /// Returns the text in the colour of `tone`, if colour is enabled.
    pub(crate) fn paint(self, text: &str, tone: Tone) -> String {
        let code = match tone {
            Tone::Plain => return text.to_owned(),
            Tone::Good => "32",
            Tone::Warn => "33",
            Tone::Bad => "31",
            Tone::Dim => "2",
            Tone::Strong => "1",
        };
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}
