// Writes client.js, common.js and peer.js to the current directory.
// usage: node generate.js SCHEMA.cgr
//
// capnp-es's own JavaScript output checks the types of each file alone, which fails for a schema with imports.

import { readFileSync, writeFileSync } from "node:fs";
import { compileAll } from "capnp-es/compiler";
import typescript from "typescript";

const { files } = await compileAll(readFileSync(process.argv[2]), { ts: true });
for (const [name, source] of files) {
  writeFileSync(name.replace(/\.ts$/, ".js"), typescript.transpile(source, { target: "es2022", module: "es2022" }));
}
