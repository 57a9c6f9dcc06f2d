// Makes the schemas of the coordinator's API available as `Api.GroupResponse` and so on.
// `npm run types` in tests/console generates them from docs/reference/coordinator.openapi.json.

export * from "../../target/console/openapi";
export as namespace Api;
