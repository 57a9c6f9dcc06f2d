//! Abbreviates long names for tables while keeping them distinct.

use std::collections::BTreeSet;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Unique abbreviations for names that exceed a given width.
#[derive(Default)]
pub(crate) struct ShortNames {
    /// `(name, abbreviation)`, longest name first because one name may contain another.
    short: Vec<(String, String)>,
    /// Whether the abbreviations had to be numbered, in which case the table needs a legend.
    pub(crate) are_numbered: bool,
}

impl ShortNames {
    /// Abbreviates those of `names` that are wider than `width`, all in the same way.
    pub(crate) fn new(names: &BTreeSet<&str>, width: usize) -> Self {
        let long: Vec<&str> = names.iter().copied().filter(|name| name.width() > width).collect();
        if long.is_empty() {
            return ShortNames::default();
        }
        let elision = Elision::candidates(&long, width)
            .into_iter()
            .find(|elision| elision.keeps_distinct(names, width));
        let mut short = Vec::new();
        for (index, name) in long.into_iter().enumerate() {
            let abbreviation = match elision {
                Some(elision) => elision.shortened(name, width),
                None => numbered(name, index + 1, width),
            };
            short.push((name.to_owned(), abbreviation));
        }
        short.sort_by_key(|(name, _)| std::cmp::Reverse(name.len()));
        ShortNames { short, are_numbered: elision.is_none() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.short.is_empty()
    }

    /// Returns each name with its abbreviation.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(String, String)> {
        self.short.iter()
    }

    /// Abbreviates every name that occurs in `text`.
    pub(crate) fn apply(&self, text: &str) -> String {
        let replace = |text: String, (name, short): &(String, String)| {
            if text.contains(name.as_str()) { text.replace(name.as_str(), short) } else { text }
        };
        self.short.iter().fold(text.to_owned(), replace)
    }
}

/// Selects the parts of a name to keep.
#[derive(Clone, Copy)]
struct Elision {
    /// Width of the prefix, in columns.
    head: usize,
    /// Character offset of the second part, or 0 to keep the suffix.
    skipped: usize,
}

impl Elision {
    /// Returns the ways to shorten the sorted names in `long`, most readable first.
    fn candidates(long: &[&str], width: usize) -> Vec<Elision> {
        let heads = [width / 3, width / 2, 0, width.saturating_sub(1)];
        let mut candidates = Vec::from(heads.map(|head| Elision { head, skipped: 0 }));
        // If prefixes and suffixes are ambiguous, try the part that follows a common prefix.
        let prefix_lengths: BTreeSet<usize> =
            long.windows(2).map(|pair| common_prefix_len(pair[0], pair[1])).collect();
        candidates.extend(prefix_lengths.into_iter().map(|skipped| Elision { head: width / 4, skipped }));
        candidates
    }

    /// Returns whether all `names` still differ after the long ones are shortened.
    fn keeps_distinct(self, names: &BTreeSet<&str>, width: usize) -> bool {
        let shown =
            |name: &str| if name.width() > width { self.shortened(name, width) } else { name.to_owned() };
        let distinct: BTreeSet<String> = names.iter().copied().map(shown).collect();
        distinct.len() == names.len()
    }

    fn shortened(self, name: &str, width: usize) -> String {
        let first = String::from_iter(take_width(name.chars(), self.head));
        if self.skipped <= first.chars().count() {
            // The ellipsis takes one column.
            let last = take_width(name.chars().rev(), width.saturating_sub(self.head + 1));
            return format!("{first}…{}", String::from_iter(last.into_iter().rev()));
        }
        let middle = take_width(name.chars().skip(self.skipped), width.saturating_sub(self.head + 2));
        format!("{first}…{}…", String::from_iter(middle))
    }
}

/// Shortens a name to its start and a number, as in `applic…3`.
fn numbered(name: &str, number: usize, width: usize) -> String {
    let suffix = format!("…{number}");
    let head = take_width(name.chars(), width.saturating_sub(suffix.width()));
    String::from_iter(head) + &suffix
}

fn common_prefix_len(one: &str, other: &str) -> usize {
    one.chars().zip(other.chars()).take_while(|(one, other)| one == other).count()
}

/// Takes the leading characters that fit in `width` columns.
fn take_width(characters: impl Iterator<Item = char>, width: usize) -> Vec<char> {
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or(0);
        used <= width
    };
    characters.take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn short(names: &[&str], width: usize) -> Vec<String> {
        let found = ShortNames::new(&names.iter().copied().collect(), width);
        let short: Vec<String> = names.iter().map(|name| found.apply(name)).collect();
        assert!(short.iter().all(|name| name.width() <= width), "{short:?}");
        short
    }

    #[test]
    fn abbreviations_stay_distinct() {
        let application = "application-server-7f9c6d5b8f-xk2lq";
        for (names, width, expected) in [
            (
                [application, "application-server-7f9c6d5b8f-p4tzw"],
                18,
                ["applic…d5b8f-xk2lq", "applic…d5b8f-p4tzw"],
            ),
            (["m1", application], 12, ["m1", "appl…f-xk2lq"]),
            // Only their middle differs.
            (
                ["settlement-worker-alpha-main-01-m0", "settlement-worker-bravo-main-01-m0"],
                12,
                ["set…alpha-m…", "set…bravo-m…"],
            ),
            (["주문-처리-서버-하나", "주문-처리-서버-둘"], 10, ["주…-하나", "주…버-둘"]),
            ([application, "m1"], 35, [application, "m1"]),
        ] {
            assert_eq!(short(&names, width), expected);
        }
        // Each pair differs at a different offset, so only numbering works.
        let names = ["a", "b"].map(|at| format!("{0}-{1}-{0}", "x".repeat(20), at.repeat(2)));
        let far = format!("{0}-aa-{1}y{1}", "x".repeat(20), "x".repeat(9));
        let names = [names[0].as_str(), names[1].as_str(), &far];
        let found = ShortNames::new(&names.into_iter().collect(), 10);
        assert!(found.are_numbered);
        assert_eq!(short(&names, 10).iter().collect::<BTreeSet<_>>().len(), 3);
    }
}
