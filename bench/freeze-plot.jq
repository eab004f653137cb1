# Draws the README's plot from the runs on loopback and over a link:
# jq -rsf bench/freeze-plot.jq near/freeze.json far/freeze.json
def tenths: . * 10 | round / 10;
def x: 85 + 230 * . | tenths;
def shown: if . < 20 then tenths else round end;

def measured($is_steered): [
  .figures.points[]
  | select(.bandwidth_bytes_per_s > 0 and .sibling == $is_steered and .target != "leader" and (.segments // 0) == 0)
  | {
      ratio: .wanted_ratio,
      ms: (.moves.freeze_us.p50 / 1000),
      predicted_ms: (.moves.tail_bytes.p50 / .bandwidth_bytes_per_s * 1000),
      mib: (.size_bytes / 1048576)
    }
];

# `dy` places the figures above or below their line.
[
  {name: "loopback, not steered", colour: "#1f5fa8", dash: "none", dy: 18,
   points: (.[0] | measured(false))},
  {name: "loopback, steered", colour: "#1a8558", dash: "none", dy: 18,
   points: (.[0] | measured(true))},
  {name: "\(.[1].figures.link.rtt_us / 1000) ms between the nodes", colour: "#b5451b", dash: "6 3",
   dy: -9, points: (.[1] | measured(false))},
  {name: "tail / B, not steered", colour: "#555", dash: "2 3", dy: -9,
   points: (.[0] | measured(false) | map(select(.ratio > 1) | .ms = .predicted_ms))}
]
| ([.[].points[].ms] | max | log10 | ceil) as $decades
| def y: 290 - 210 * ([., 1] | max | log10) / $decades | tenths;

"<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"590\" height=\"340\" viewBox=\"0 0 590 340\" font-family=\"sans-serif\" font-size=\"13\" text-anchor=\"middle\">",
"<title>Median freeze against W/B</title>",
"<rect width=\"590\" height=\"340\" fill=\"#fff\"/>",
"<text x=\"315\" y=\"20\" font-weight=\"bold\">Median freeze of a \(.[0].points[0].mib) MiB partition</text>",
(range($decades + 1) | pow(10; .)
  | "<path d=\"M72 \(y)H570\" stroke=\"\(if . == 1 then "#555" else "#ddd" end)\"/>",
    "<text x=\"68\" y=\"\(y + 4)\" text-anchor=\"end\">\(.) ms</text>"),
"<path d=\"M\(1 | x) 80V290\" stroke=\"#ddd\"/>",
(to_entries[] | (110 + 220 * (.key % 2)) as $left | (38 + 18 * (.key / 2 | floor)) as $top
  | .value as {$name, $colour, $dash, $dy, $points}
  | "fill=\"none\" stroke=\"\($colour)\" stroke-width=\"2\" stroke-dasharray=\"\($dash)\"" as $line
  | "<path d=\"M\($left) \($top)h24\" \($line)/>",
    "<text x=\"\($left + 30)\" y=\"\($top + 4)\" text-anchor=\"start\">\($name)</text>",
    "<polyline points=\"\([$points[] | "\(.ratio | x),\(.ms | y)"] | join(" "))\" \($line)/>",
    ($points[]
      | "<circle cx=\"\(.ratio | x)\" cy=\"\(.ms | y)\" r=\"4\" fill=\"\($colour)\"/>",
        "<text x=\"\(.ratio | x)\" y=\"\((.ms | y) + $dy | tenths)\" fill=\"\($colour)\">\(.ms | shown)</text>")),
(.[0].points[] | "<text x=\"\(.ratio | x)\" y=\"308\">\(.ratio)</text>"),
"<text x=\"315\" y=\"330\">W/B: write rate over copy bandwidth</text>",
"</svg>"
