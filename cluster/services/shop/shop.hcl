key_prefix "shop/settings/" { policy = "read" }
key_prefix "shop/jobs/"     { policy = "write" }
session_prefix ""           { policy = "write" }
