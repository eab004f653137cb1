// Compiles src/ to dist/. Package managers run it when they pack, or install from the sources.
import { execFileSync, execSync } from "node:child_process";
import { existsSync, writeFileSync } from "node:fs";

const COMPILER = "node_modules/typescript/bin/tsc";

function compile(...flags) {
  execFileSync(process.execPath, [COMPILER, ...flags], { stdio: "inherit" });
}

// `npm install DIRECTORY` brings no tools. The flags overrule what that command passes down.
if (!existsSync(COMPILER)) {
  const flags = "--prefix . --no-global --package-lock --include dev --ignore-scripts --no-audit";

  // The optional packages are the large programs of the linter and the bundler.
  execSync(`npm ci ${flags} --omit optional`, { stdio: ["ignore", process.stderr, process.stderr] });
}

compile();

// Bundlers get ES modules, since a bundle in that format cannot `require` the modules of Node.js.
compile(
  ...["--outDir", "dist/esm", "--module", "es2022", "--moduleResolution", "bundler"],
  ...["--declaration", "false", "--noCheck"],
);
writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
