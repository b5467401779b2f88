const Redis = require("ioredis");

module.exports = new Redis({ ...require("./nodes.cjs").ioredis, db: 8 });
