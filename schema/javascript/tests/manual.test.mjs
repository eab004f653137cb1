// Runs the manual's programs as they stand there.
import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { Nodes, ROOT, run, start, until } from "./support.mjs";

/** An older release's manual shows that programs which were written for it still work. */
const MANUAL = process.env.NARAD_MANUAL ?? ROOT;
const PAGES = {
  "README.md": ["mail to ann@example.org"],
  "schema/javascript/README.md": ["mail to ann@example.org"],
  "node/docs/guides/work-queues.md": ["2 cups for ann", "5 cups for ann"],
};

for (const [page, lines] of Object.entries(PAGES)) {
  test(page, async (t) => {
    const nodes = await Nodes.start(t, "1");
    const blocks = readFileSync(join(MANUAL, page), "utf8").matchAll(/^```(js|ts)\n(.*?)^```$/gms);
    const [languages, sources] = [[], []];
    for (const [, language, source] of blocks) {
      languages.push(language);
      sources.push(source);
    }

    if (languages.includes("ts")) {
      writeFileSync("program.mts", sources.join(""));
      const flags = ["--strict", "--module", "nodenext", "--target", "es2022"];
      await run(process.env.NARAD_TSC, [...flags, "--skipDefaultLibCheck", "program.mts"]);
    } else {
      writeFileSync("program.mjs", sources.join(""));
    }

    const program = start(t, ["program.mjs"], nodes.env);
    const hasPrinted = () => lines.every((line) => program.output.includes(line));
    await until(() => program.errors || hasPrinted(), program);
    program.child.kill("SIGTERM");
    assert.deepEqual(await program.ended, [0, null], program.errors);
    assert.match(program.errors, /^narad: stopping the worker of \w+ at SIGTERM; [\w ]+\n$/);
  });
}
