const { nodes, login } = require("./nodes.cjs");

module.exports = require("redis").createSentinel({
  name: "mymaster",
  sentinelRootNodes: nodes,
  nodeClientOptions: { ...login, database: 9 },
  sentinelClientOptions: login,
});
