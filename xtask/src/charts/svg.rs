//! An SVG bar chart whose height grows as rows are added. It fits on a phone screen, and draws its
//! own background so that it is readable in dark themes.

pub(super) const BLUE: &str = "#2563b0";
pub(super) const ORANGE: &str = "#c9660a";
pub(super) const GRAY: &str = "#57606a";

const WIDTH: f64 = 460.0;
const MARGIN: f64 = 16.0;
const LINE_HEIGHT: f64 = 19.0;
const MAX_LINE_CHARS: usize = 64;

pub(super) struct Chart {
    title: &'static str,
    elements: Vec<String>,
    /// The y coordinate of the baseline of the last line of text.
    y: f64,
}

impl Chart {
    pub(super) fn new(title: &'static str) -> Chart {
        let mut chart = Chart {
            title,
            elements: Vec::new(),
            y: 30.0,
        };
        chart.text(MARGIN, "title", title);
        chart
    }

    pub(super) fn heading(&mut self, text: &str) {
        self.y += 1.5 * LINE_HEIGHT;
        self.text(MARGIN, "heading", text);
    }

    /// Adds a paragraph. We wrap the lines ourselves, because SVG doesn't wrap text.
    pub(super) fn note(&mut self, text: &str) {
        let mut lines: Vec<String> = Vec::new();
        for word in text.split_inclusive(' ') {
            match lines.last_mut() {
                Some(line) if line.len() + word.len() <= MAX_LINE_CHARS => *line += word,
                _ => lines.push(word.to_owned()),
            }
        }

        for line in lines {
            self.y += LINE_HEIGHT;
            self.text(MARGIN, "note", line.trim_end());
        }
    }

    /// Labels the two sides of the axis at `x`.
    pub(super) fn axis(&mut self, x: f64, left: &str, right: &str) {
        self.y += 1.5 * LINE_HEIGHT;
        self.text(x - 8.0, "end", left);
        self.tick(x);
        self.text(x + 8.0, "start", right);
    }

    /// Adds a bar that begins at `x`. With a negative length, it points to the left.
    pub(super) fn bar(&mut self, label: &str, figure: &str, x: f64, length: f64, color: &str) {
        self.y += LINE_HEIGHT;
        self.text(MARGIN, "start", label);

        let middle = self.y - 5.0;
        self.elements.push(format!(
            r#"<path d="M{x} {middle} h{length:.1}" stroke="{color}" stroke-width="14"/>"#
        ));
        self.tick(x);

        if length < 0.0 {
            self.text(x + length - 6.0, "end", figure);
        } else {
            self.text(x + length + 6.0, "start", figure);
        }
    }

    pub(super) fn finish(self) -> String {
        let title = self.title;
        let height = (self.y + MARGIN).ceil();
        let elements = self.elements.join("\n  ");
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img">
  <!-- Don't edit this file: `cargo xtask help` names the command that draws it. -->
  <title>{title}</title>
  <desc>A bar chart. The page of benchmarks has the same figures as a table.</desc>
  <style>
    text {{ font: 14px Helvetica, Arial, sans-serif; fill: #1f2328 }}
    .title {{ font-size: 17px; font-weight: bold }}
    .heading {{ font-weight: bold }}
    .note {{ fill: {GRAY} }}
    .end {{ text-anchor: end }}
  </style>
  <rect width="100%" height="100%" rx="10" fill="#f6f8fa" stroke="#d0d7de"/>
  {elements}
</svg>
"##
        )
    }

    fn tick(&mut self, x: f64) {
        let top = self.y - 14.5;
        self.elements.push(format!(
            r#"<path d="M{x} {top} v{LINE_HEIGHT}" stroke="{GRAY}"/>"#
        ));
    }

    fn text(&mut self, x: f64, class: &str, text: &str) {
        let y = self.y;
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        self.elements.push(format!(
            r#"<text x="{x:.0}" y="{y}" class="{class}">{text}</text>"#
        ));
    }
}
