// `scripts/node pack` adds bin/rsc. Tools that copy only the files in use recognize this form of a path.
const path = require("node:path");

exports.path = path.join(__dirname, "bin", "rsc");
exports.version = require("./package.json").version;
