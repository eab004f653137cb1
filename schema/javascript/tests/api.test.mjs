// The package's exports only grow. api.txt lists them with their members, as its types declare them.
import assert from "node:assert/strict";
import { readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { join } from "node:path";
import { test } from "node:test";
import { ROOT } from "./support.mjs";

const require = createRequire(import.meta.url);
const ts = require(join(process.env.NARAD_TOOLS, "typescript"));
const LIST = join(ROOT, "schema/javascript/tests/api.txt");

function isOurs(symbol) {
  const file = symbol.declarations?.[0].getSourceFile().fileName ?? "";
  return file.includes("/node_modules/narad/") && !symbol.name.startsWith("#");
}

function declaredNames() {
  const entry = require.resolve("narad").replace(/\.js$/, ".d.ts");
  const program = ts.createProgram([entry], { target: ts.ScriptTarget.ES2022, types: [] });
  const checker = program.getTypeChecker();
  const names = [];

  const module = checker.getSymbolAtLocation(program.getSourceFile(entry));
  for (const exported of checker.getExportsOfModule(module)) {
    const type = checker.getDeclaredTypeOfSymbol(checker.getAliasedSymbol(exported));
    const members = checker.getPropertiesOfType(type).filter(isOurs);
    names.push(exported.name, ...members.map((member) => `${exported.name}.${member.name}`));
  }
  return names;
}

const values = Object.keys(require("narad")).map((name) => `value ${name}`);
const today = [...declaredNames(), ...values].sort();
const listed = readFileSync(LIST, "utf8").split("\n").filter(Boolean);

test("nothing that is listed is gone", () => {
  const gone = listed.filter((name) => !today.includes(name));
  assert.deepEqual(gone, [], "users count on these, so bring them back");
});

test("nothing new is unlisted", () => {
  const unlisted = today.filter((name) => !listed.includes(name));
  if (process.env.NARAD_RECORD_SURFACE) {
    return writeFileSync(LIST, `${[...listed, ...unlisted].sort().join("\n")}\n`);
  }
  assert.deepEqual(unlisted, [], "to promise these: NARAD_RECORD_SURFACE=1 scripts/javascript.sh");
});
