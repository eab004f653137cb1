// The entry for bundlers. Like the CommonJS one, it also serves `import narad from "narad"`.

export * from "./index.js";
export * as default from "./index.js";
