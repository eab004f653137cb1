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
};
const GUIDE = "node/docs/guides/work-queues.md";
/** What each step of the guide prints or logs, in the order of the page. */
const GUIDE_STEPS = [
  [],
  ["2 cups for ann", "5 cups for ann"],
  ["failed in delivery 1: the kettle is cold", "done in delivery 2"],
  ["failed in delivery 2: SyntaxError"],
  ["becomes a dead letter: no such number"],
  ["attempt 1, duplicate: false", "attempt 2"],
  ["the job was waiting"],
  ["urgent\nnormal\n"],
  ["ann open\nann pay\nann close\n"],
  ["call ann now\n"],
  ["ann 1\nbob 1\nann 2\nann 3\n"],
];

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

test(GUIDE, async (t) => {
  const nodes = await Nodes.start(t, "1");
  const page = readFileSync(join(MANUAL, GUIDE), "utf8");
  const [imports] = /^import .* from "narad";\n/m.exec(page);
  const blocks = Array.from(page.matchAll(/^```js\n(.*?)^```$/gms), ([, source]) => source);
  const steps = blocks.map((source) => source.replace(imports, "")).filter(Boolean);
  assert.equal(steps.length, GUIDE_STEPS.length);

  // `start` adds an exit listener for each program.
  process.setMaxListeners(process.getMaxListeners() + steps.length);
  for (const [index, source] of steps.entries()) {
    writeFileSync("program.mjs", imports + source);
    const program = start(t, ["program.mjs"], nodes.env);
    const hasPrinted = (line) => (program.output + program.errors).includes(line);
    await until(() => GUIDE_STEPS[index].every(hasPrinted), program);

    if (source.includes("new Worker")) program.child.kill("SIGTERM");
    assert.deepEqual(await program.ended, [0, null], program.errors);
    if (!/throw|deadLetter/.test(source)) {
      assert.match(program.errors, /^(narad: stopping the worker of \S+ at SIGTERM; [\w ]+\n)?$/);
    }
  }
});
