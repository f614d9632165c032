// The modules that provider.js imports. The linter runs without installed packages, and so without their types.
declare module "node:crypto";
declare module "node:fs";
declare module "node:https";
declare module "node:process";
declare module "oidc-provider";
