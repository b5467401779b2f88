const { REDIS_NODES, REDIS_USER: username, REDIS_PASSWORD: password } = process.env;

exports.nodes = REDIS_NODES.split(",").map((node) => ({ host: node.split(":")[0], port: Number(node.split(":")[1]) }));
exports.login = { username, password };
exports.ioredis = { name: "mymaster", sentinels: exports.nodes, username, password, sentinelUsername: username, sentinelPassword: password };
