// Finds the `rsc` program. Each platform's binary is in an optional package, which `scripts/node pack` writes.

import { SidecarError } from "./errors.js";

const BUNDLED =
  "redis-stream-coordinator has been bundled without its rsc program; mark the package as external, with " +
  '--external:redis-stream-coordinator for esbuild, or serverExternalPackages: ["redis-stream-coordinator"] ' +
  "for Next.js";

const { existsSync, delimiter, join } = loadBuiltins();

/** What a platform's package exports. */
interface Binary {
  path: string;
  version: string;
}

/** The names are literals, so that tools which copy only the files in use, such as Next.js, find them. */
function loadBinary(platform: string): Binary | undefined {
  try {
    if (platform === "linux-x64") return require("@redis-stream-coordinator/linux-x64");
    if (platform === "linux-arm64") return require("@redis-stream-coordinator/linux-arm64");
    if (platform === "darwin-x64") return require("@redis-stream-coordinator/darwin-x64");
    if (platform === "darwin-arm64") return require("@redis-stream-coordinator/darwin-arm64");
  } catch {
    // The caller explains what is missing.
  }
  return undefined;
}

/** Returns the path of this platform's packaged `rsc`, or else of the one on `PATH`. Throws `SidecarError`. */
export function findProgram(): string {
  return packagedProgram() ?? programOnPath() ?? failToFind();
}

/** Like {@link findProgram}, for `bin/rsc`, which could find itself on `PATH`. */
export function findPackagedProgram(): string {
  return packagedProgram() ?? failToFind();
}

function packagedProgram(): string | undefined {
  const binary = loadBinary(`${process.platform}-${process.arch}`);
  if (binary === undefined || !existsSync(binary.path)) return undefined;
  const { version } = require("../package.json") as { version: string };
  if (binary.version === version) return binary.path;
  throw new SidecarError(
    `redis-stream-coordinator has version ${version}, but ${packageName()} has ${binary.version}; ` +
      "install the same version of both",
  );
}

function programOnPath(): string | undefined {
  // Package managers add these directories, in which `rsc` is this package's own `bin/rsc`.
  const isOwn = (directory: string) => directory.endsWith("node_modules/.bin");
  const directories = (process.env.PATH ?? "").split(delimiter).filter((directory) => directory !== "");
  return directories
    .filter((directory) => !isOwn(directory))
    .map((directory) => `${directory}/rsc`)
    .find((path) => existsSync(path));
}

function failToFind(): never {
  // A bundle in the ES module format has no `__dirname`.
  const isBundled = typeof __dirname !== "string" || !existsSync(join(__dirname, "binary.js"));
  if (isBundled) throw new SidecarError(BUNDLED);
  if (!/^(linux|darwin)-(x64|arm64)$/.test(`${process.platform}-${process.arch}`)) {
    throw new SidecarError(
      `rsc is not available for ${process.platform} on ${process.arch}; use Linux, macOS or WSL 2, on x64 or arm64`,
    );
  }
  throw new SidecarError(
    `the package ${packageName()}, which contains the rsc program, is not installed; add it to ` +
      "optionalDependencies, and install on this platform without --omit=optional or --no-optional",
  );
}

function packageName(): string {
  return `@redis-stream-coordinator/${process.platform}-${process.arch}`;
}

/** A bundle in the ES module format may have no `require`. `index.ts` loads this file first to explain that. */
function loadBuiltins() {
  try {
    const { existsSync } = require("node:fs") as typeof import("node:fs");
    const { delimiter, join } = require("node:path") as typeof import("node:path");
    return { existsSync, delimiter, join };
  } catch (cause) {
    throw new SidecarError(BUNDLED, { cause });
  }
}
