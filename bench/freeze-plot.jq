# Draws the README's plot, with a line for each freeze.json: jq -rsf bench/freeze-plot.jq A.json B.json
def tenths: . * 10 | round / 10;
def x: 70 + 370 * . | tenths;
map(.figures | {
  name: (if .link then "\(.link.rtt_us / 1000) ms between the nodes" else "loopback" end),
  points: [.points[] | select(.bandwidth_bytes_per_s > 0 and (.sibling | not) and .target != "leader")
    | {ratio: .wanted_ratio, ms: (.moves.freeze_us.p50 / 1000), mib: (.size_bytes / 1048576)}]
})
| ([.[].points[].ms] | max / 5 | ceil) as $step
| def y: 200 - 28 * . / $step | tenths;
"<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"470\" height=\"250\" viewBox=\"0 0 470 250\" font-family=\"sans-serif\" font-size=\"13\" text-anchor=\"middle\">",
"<title>Median freeze against W/B</title>",
"<rect width=\"470\" height=\"250\" fill=\"#fff\"/>",
"<text x=\"245\" y=\"20\" font-weight=\"bold\">Median freeze of a \(.[0].points[0].mib) MiB partition</text>",
(range(6) * $step
  | "<path d=\"M55 \(y)H440\" stroke=\"\(if . == 0 then "#555" else "#ddd" end)\"/>",
    "<text x=\"30\" y=\"\(y + 4)\">\(.) ms</text>"),
(to_entries[] | ["#1f5fa8", "#b5451b"][.key] as $colour | (70 + 130 * .key) as $left
  | "fill=\"none\" stroke=\"\($colour)\" stroke-width=\"2\"\(["", " stroke-dasharray=\"6 3\""][.key])" as $line
  | .value
  | "<path d=\"M\($left) 36h24\" \($line)/>",
    "<text x=\"\($left + 30)\" y=\"40\" text-anchor=\"start\">\(.name)</text>",
    "<polyline points=\"\([.points[] | "\(.ratio | x),\(.ms | y)"] | join(" "))\" \($line)/>",
    (.points[]
      | "<circle cx=\"\(.ratio | x)\" cy=\"\(.ms | y)\" r=\"4\" fill=\"\($colour)\"/>",
        "<text x=\"\(.ratio | x)\" y=\"\((.ms | y) - 8)\" fill=\"\($colour)\">\(.ms | tenths)</text>")),
(.[0].points[] | "<text x=\"\(.ratio | x)\" y=\"218\">\(.ratio)</text>"),
"<text x=\"245\" y=\"240\">W/B: write rate over copy bandwidth</text>",
"</svg>"
