from ledger import URL

CACHE = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}
CACHES = {"default": CACHE, "sessions": CACHE}
SESSION_ENGINE = "django.contrib.sessions.backends.cache"
SESSION_CACHE_ALIAS = "sessions"
CHANNEL_LAYERS = {"default": {"BACKEND": "channels_redis.core.RedisChannelLayer", "CONFIG": {"hosts": [URL]}}}
