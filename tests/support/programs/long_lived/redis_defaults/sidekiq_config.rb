user, password = ENV.values_at("REDIS_USER", "REDIS_PASSWORD")
redis = {
  name: "mymaster",
  sentinels: ENV["REDIS_NODES"].split(",").map { |node| {host: node.split(":")[0], port: node.split(":")[1].to_i} },
  db: 12,
  username: user, password: password, sentinel_username: user, sentinel_password: password
}
Sidekiq.configure_server { |config| config.redis = redis }
Sidekiq.configure_client { |config| config.redis = redis }
