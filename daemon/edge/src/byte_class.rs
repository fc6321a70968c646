//! A set of bytes, as a lookup table for the checks that every request passes through.

/// A set of ASCII bytes.
pub(crate) struct ByteClass([bool; 256]);

impl ByteClass {
    /// The ASCII letters and digits, and `marks`.
    pub(crate) const fn alphanumeric_and(marks: &[u8]) -> Self {
        let mut members = [false; 256];
        let mut byte = 0;
        while byte < 128 {
            members[byte] = (byte as u8).is_ascii_alphanumeric();
            byte += 1;
        }
        let mut mark = 0;
        while mark < marks.len() {
            members[marks[mark] as usize] = true;
            mark += 1;
        }
        Self(members)
    }

    pub(crate) fn contains(&self, byte: u8) -> bool {
        self.0[usize::from(byte)]
    }
}
