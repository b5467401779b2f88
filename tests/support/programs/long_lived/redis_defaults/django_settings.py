from ledger import URL

CACHE = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": URL}
CACHES = {"default": CACHE, "sessions": CACHE}
SESSION_ENGINE, SESSION_CACHE_ALIAS = "django.contrib.sessions.backends.cache", "sessions"
CHANNEL_LAYERS = {"default": {"BACKEND": "channels_redis.core.RedisChannelLayer", "CONFIG": {"hosts": [URL]}}}
