package client

import (
	"os"
	"testing"
	"time"

	"github.com/hashicorp/consul/api"
)

func TestACL(t *testing.T) {
	acl := admin(0).ACL()
	if management == "" {
		rejected(t, errorOf(acl.TokenList(nil)), "401 (ACL support disabled)")
		return
	}
	equal(t, nil, result(acl.PolicyReadByName("reader", nil)))
	policy := result(acl.PolicyCreate(&api.ACLPolicy{Name: "reader"}, nil))
	policy.Rules = `key_prefix "app/" { policy = "read" }`
	policy = result(acl.PolicyUpdate(policy, nil))
	equal(t, policy, result(acl.PolicyRead(policy.ID, nil)))
	equal(t, 4, len(result(acl.PolicyList(nil))))
	role := result(acl.RoleCreate(&api.ACLRole{Name: "reader"}, nil))
	role.Policies = []*api.ACLRolePolicyLink{{Name: "reader"}}
	role = result(acl.RoleUpdate(role, nil))
	equal(t, []*api.ACLRole{role}, result(acl.RoleList(nil)))
	equal(t, role, result(acl.RoleReadByName("reader", nil)))

	created := result(acl.TokenCreate(&api.ACLToken{ExpirationTTL: 720 * time.Hour}, nil))
	created.Roles = []*api.ACLTokenRoleLink{{ID: role.ID}}
	created = result(acl.TokenUpdate(created, nil))
	reader := connect(addresses[1], created.SecretID)
	equal(t, created, result(reader.ACL().TokenReadSelf(nil)))
	equal(t, policy.Rules, result(acl.TokenReadExpanded(created.AccessorID, nil)).ExpandedPolicies[0].Rules)
	listed := result(acl.TokenListFiltered(api.ACLTokenFilterOptions{Role: role.ID}, nil))
	equal(t, []any{1, created.SecretID}, []any{len(listed), listed[0].SecretID})
	equal(t, created.Roles, result(acl.TokenClone(created.AccessorID, "clone", nil)).Roles)
	equal(t, nil, result(reader.KV().Get("app/none", nil)))
	rejected(t, errorOf(reader.KV().Get("other", nil)), "403")
	_, meta, err := reader.Catalog().Nodes(nil)
	equal(t, true, must(meta, err).ResultsFilteredByACLs)
	must(acl.TokenDelete(created.AccessorID, nil))
	rejected(t, errorOf(reader.KV().Get("app/none", nil)), "ACL not found")

	service := &api.ACLTemplatedPolicy{TemplateName: "builtin/service", TemplateVariables: &api.ACLTemplatedPolicyVariables{Name: "web"}}
	equal(t, true, result(acl.TemplatedPolicyPreview(service, nil)).Rules != "")
	equal(t, result(acl.TemplatedPolicyList(nil))["builtin/dns"], *result(acl.TemplatedPolicyReadByName("builtin/dns", nil)))
	equal(t, false, result(acl.Replication(nil)).Enabled)
	testLogin(t, acl)
	must(acl.RoleDelete(role.ID, nil))
	must(acl.PolicyDelete(policy.ID, nil))
}

func testLogin(t *testing.T, acl *api.ACL) {
	config := map[string]any{"JWTValidationPubKeys": []string{os.Getenv("JWT_KEY")}}
	method := result(acl.AuthMethodCreate(&api.ACLAuthMethod{Name: "jwt", Type: "jwt", Config: config}, nil))
	method.MaxTokenTTL = time.Hour
	result(acl.AuthMethodUpdate(method, nil))
	equal(t, time.Hour, result(acl.AuthMethodRead("jwt", nil)).MaxTokenTTL)
	equal(t, time.Hour, result(acl.AuthMethodList(nil))[0].MaxTokenTTL)
	rule := result(acl.BindingRuleCreate(&api.ACLBindingRule{AuthMethod: "jwt", BindType: api.BindingRuleBindTypeRole, BindName: "none"}, nil))
	rule.BindName = "reader"
	rule = result(acl.BindingRuleUpdate(rule, nil))
	equal(t, []*api.ACLBindingRule{rule}, result(acl.BindingRuleList("jwt", nil)))
	login := result(connect(addresses[1], "").ACL().Login(&api.ACLLoginParams{AuthMethod: "jwt", BearerToken: os.Getenv("JWT")}, nil))
	equal(t, "reader", login.Roles[0].Name)
	must(connect(addresses[2], login.SecretID).ACL().Logout(nil))
	must(acl.BindingRuleDelete(rule.ID, nil))
	equal(t, nil, result(acl.BindingRuleRead(rule.ID, nil)))
	must(acl.AuthMethodDelete("jwt", nil))
}
